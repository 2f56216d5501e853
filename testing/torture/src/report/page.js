// Renders the report of a run from the embedded JSON, which `mod.rs` describes. Times are in nanoseconds.
//
// All markup goes through `html`, which escapes interpolated values, because node and checker messages are untrusted.

// ---- text ----

class Markup extends String {}

const ENTITIES = { '&': '&amp;', '<': '&lt;', '>': '&gt;', '"': '&quot;', "'": '&#39;' };
// Control characters that are invalid in HTML and SVG, and bidirectional marks, which could disguise text.
const INVISIBLE = /(?![\n\t])[\p{Cc}\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff]/gu;

// Converts a value to markup: nothing for `false` and `null`, arrays item by item, numbers to one decimal place.
function toMarkup(value) {
  if (value instanceof Markup) return value;
  if (value === false || value === null) return '';
  if (Array.isArray(value)) return value.map(toMarkup).join('');
  if (typeof value === 'number') return String(Number(value.toFixed(1)));
  return String(value).replace(/[&<>"']/g, (mark) => ENTITIES[mark]).replace(INVISIBLE, '\ufffd');
}

const html = (parts, ...values) => new Markup(String.raw({ raw: parts }, ...values.map(toMarkup)));

const SECOND = 1e9;
const APIS = { http: 'HTTP', grpc: 'gRPC', base: 'base API' };

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const distinct = (numbers) => [...new Set(numbers)].sort((one, other) => one - other);
const formatCount = (number) => number.toLocaleString('en').replaceAll(',', '\u2009');
const seconds = (time, digits) => `${(time / SECOND).toFixed(digits)}\u202fs`;
const kindName = (kind) => kind.replace('-', ' ');
const durationOf = ({ start, end }) => duration(Math.max(end - start, 0));
const totalOf = ({ ok, failed, unknown }) => ok + failed + unknown;

function duration(nanos) {
  const time = nanos / SECOND;
  const whole = Math.round(time);
  if (whole >= 7200) return `${Math.floor(whole / 3600)} h ${Math.floor((whole % 3600) / 60)} min`;
  if (time >= 120) return `${Math.floor(whole / 60)} min ${whole % 60} s`;
  if (time >= 1) return `${time.toFixed(time >= 10 ? 1 : 2)} s`;
  return `${(time * 1e3).toFixed(time >= 0.01 ? 0 : 1)} ms`;
}

// ---- shared components ----

const section = (id, title, ...content) => html`<section aria-labelledby="${id}"><h2 id="${id}">${title}</h2>${content}</section>`;
const scroll = (label, content) => html`<div class="scroll" tabindex="0" role="region" aria-label="${label}">${content}</div>`;
const details = (summary, content) => html`<details><summary>${summary}</summary>${content}</details>`;
const note = (text) => html`<p class="note">${text}</p>`;
const swatch = (style) => html`<span class="swatch ${style}"></span>`;

// A table cell is its content, or `{ style, content }`.
const styled = (style) => (content) => ({ style, content });
const [num, code] = [styled('num'), styled('code')];
const count = (number) => num(formatCount(number));

function table(label, headers, rows) {
  const cell = (it) => (it.style ? html`<td class="${it.style}">${it.content}</td>` : html`<td>${it}</td>`);
  const head = headers.map((name) => html`<th scope="col">${name}</th>`);
  const body = rows.map((row) => html`<tr>${row.map(cell)}</tr>`);
  return scroll(label, html`<table><thead><tr>${head}</tr></thead><tbody>${body}</tbody></table>`);
}

// ---- the verdict ----

function verdictOf({ problems: { length } }) {
  if (length === 0) return 'No violations found';
  return length === 1 ? '1 violation found' : `${formatCount(length)} violations found`;
}

function header(data) {
  const { run, seed, problems } = data;
  const facts = { Commit: run.commit, Date: run.date, Nodes: run.nodes, Seed: seed, Duration: duration(run.duration) };
  return html`<header class="${problems.length ? 'broken' : 'held'}">
    <p class="over">Kvorum torture run</p><h1>${verdictOf(data)}</h1>
    ${run.mutant !== null && html`<p class="mutant">The nodes ran with a deliberately injected bug:
      <b>${run.mutant}</b>. This run should detect it.</p>`}
    <dl class="facts">${Object.entries(facts).map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>
    <div class="repeat"><span id="repeat">Reproduce</span><code aria-labelledby="repeat">${run.command}</code>
    <button type="button" hidden>Copy</button></div></header>`;
}

function summary({ run, fault_records: events, checks, stats: { total, longest_gap: gap, lock_holds: lockHolds } }) {
  const requests = totalOf(total);
  const percent = (part) => [formatCount(part), requests ? `${((part * 100) / requests).toFixed(2)}\u202f%` : '–'];
  const tiles = [
    ['Requests', formatCount(requests), `${run.duration ? Math.round((requests * SECOND) / run.duration) : 0} per second`],
    ['Succeeded', ...percent(total.ok)],
    ['Failed', ...percent(total.failed)],
    ['Unknown', ...percent(total.unknown)],
    ['Faults', formatCount(sum(events.map((event) => event.count))), `in ${formatCount(events.length)} episodes`],
    ['Longest write outage', gap === null ? '–' : duration(gap), 'between acknowledged writes'],
    ['Locks held', formatCount(lockHolds), 'times'],
    ['Checked', formatCount(sum(checks.map((check) => check.checked))), `by ${checks.length} checkers`],
  ];
  const tile = ([name, value, more]) => html`<div><dt>${name}</dt><dd>${value}</dd><dd class="sub">${more}</dd></div>`;
  return html`<section aria-label="Summary"><dl class="tiles">${tiles.map(tile)}</dl></section>`;
}

// ---- problems: one row per client, one bar per operation ----

// Further problems are only listed.
const MAX_DRAWN = 25;
// In pixels: a label character's width, the minimum distance between times, the first time's x, and the row height.
const [CHAR_WIDTH, STEP, FIRST, ROW] = [6.9, 14, 84, 46];

function problemList({ problems }) {
  const rest = problems.slice(MAX_DRAWN).map(({ check, text }) => html`<li><b>${check}</b> ${text}</li>`);
  const more = rest.length > 0 && details(`${formatCount(rest.length)} more`, html`<ul class="more">${rest}</ul>`);
  return problems.length > 0 && section('problems', 'Violations', problems.slice(0, MAX_DRAWN).map(problem), more);
}

function problem({ check, text, key, operations: ops, omitted }, index) {
  const headers = ['no.', 'history index', 'client', 'node', 'API', 'start', 'duration', 'request', 'response'];
  const row = (op, nth) => [
    nth + 1, op.index, op.client, op.node, APIS[op.api],
    num(seconds(op.start, 6)), num(durationOf(op)), code(op.request), code(op.response),
  ];
  return html`<article class="problem"><h3><span class="nr">${index + 1}</span>${check}</h3><p>${text}</p>
    ${key !== null && html`<p class="key">Key <code>${key}</code></p>`}
    ${ops.length > 0 && [
      drawing(index + 1, ops),
      omitted > 0 && note(`${omitted} later operations are omitted.`),
      details('Exact times and full operations', table('Operations in the violation', headers, ops.map(row))),
    ]}</article>`;
}

const routeOf = (op) => `c${op.client}→n${op.node}`;
const isComplete = (op) => op.outcome !== 'unknown';

function widthOf(op) {
  const [request, response] = op.labels.map((label) => [...label].length);
  return Math.max(request + routeOf(op).length + 5, response + 2) * CHAR_WIDTH + 14;
}

// Maps each timestamp to an x position. Time is not to scale: only the order determines whether a response is valid, so
// the order is preserved and each bar is wide enough for its text.
function positionsOf(ops) {
  const complete = ops.filter(isComplete);
  const positions = new Map();
  let x = FIRST - STEP;
  for (const time of distinct([...ops.map((op) => op.start), ...complete.map((op) => op.end)])) {
    const ending = complete.filter((op) => op.end === time);
    x = Math.max(x + STEP, ...ending.map((op) => (positions.get(op.start) ?? FIRST) + widthOf(op)));
    positions.set(time, x);
  }
  return positions;
}

function drawing(number, ops) {
  const positions = positionsOf(ops);
  const open = ops.filter((op) => !isComplete(op)).map((op) => positions.get(op.start) + widthOf(op));
  const right = Math.max(...positions.values(), ...open) + STEP;
  const clients = distinct(ops.map((op) => op.client));
  const topOf = (client) => clients.indexOf(client) * ROW + 5;
  const guide = (client) => html`${level('guide', FIRST - 8, right, topOf(client) + ROW / 2 - 4)}
    <text class="who" x="0" y="${topOf(client) + ROW / 2}">client ${client}</text>`;
  const bar = (op, nth) => {
    const [x, y, end] = [positions.get(op.start), topOf(op.client), isComplete(op) ? positions.get(op.end) : right];
    return html`<g class="bar ${op.outcome}">
      <title>client ${op.client} to node ${op.node} over ${APIS[op.api]}: ${op.request} — ${op.response}</title>
      <rect x="${x}" y="${y}" width="${Math.max(end - x, 2)}" height="${ROW - 8}" rx="4"/>
      <text x="${x + 7}" y="${y + 16}"><tspan class="nr">${nth + 1}</tspan>
        <tspan class="route">${routeOf(op)}</tspan> ${op.labels[0]}</text>
      <text class="response" x="${x + 7}" y="${y + 31}">→ ${op.labels[1]}</text></g>`;
  };
  const [width, height] = [Math.round(right + 8), clients.length * ROW + 10];
  return scroll(`Diagram of violation ${number}`, html`
    <svg class="drawing" width="${width}" height="${height}" viewBox="0 0 ${width} ${height}" role="img">
    <title>Operations of violation ${number} in order, one row per client</title>
    ${clients.map(guide)}${ops.map(bar)}</svg>`);
}

// ---- charts, on a shared time axis ----

const [WIDTH, LEFT, RIGHT, TOP, HEIGHT, AXIS] = [900, 122, 886, 8, 170, 26];

const xOf = ({ span }, time) => LEFT + Math.min(time / span, 1) * (RIGHT - LEFT);
const yOf = (share) => HEIGHT - share * (HEIGHT - TOP);
const edgesOf = (stats, column) => [column, column + 1].map((edge) => xOf(stats, edge * stats.column));
const level = (style, from, to, y) => html`<line class="${style}" x1="${from}" x2="${to}" y1="${y}" y2="${y}"/>`;

function svgChart(title, height, ...content) {
  return scroll(title, html`<svg class="chart" viewBox="0 0 ${WIDTH} ${height + AXIS}" role="img">
    <title>${title}</title>${content}</svg>`);
}

function timeAxis(stats, height) {
  const time = stats.span / SECOND;
  const step = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600, 7200].find((it) => time / it <= 10) ?? 14400;
  return Array.from({ length: Math.floor(time / step) + 1 }, (_, nth) => {
    const [mark, x] = [nth * step, xOf(stats, nth * step * SECOND)];
    const label = time <= 180 ? `${mark}\u202fs` : `${Math.floor(mark / 60)}:${String(mark % 60).padStart(2, '0')}`;
    return html`<line class="tick" x1="${x}" x2="${x}" y1="0" y2="${height + 4}"/>
      <text class="time" x="${x}" y="${height + 19}">${label}</text>`;
  });
}

// In pixels: the lane height, the gap between fault kinds, and the minimum bar width, which keeps short faults visible.
const [LANE, GAP, MIN_BAR_WIDTH] = [9, 9, 2.5];

function timeline({ run, stats, fault_records: events, kinds }) {
  const initial = Array.from({ length: run.nodes }, (_, nth) => nth + 1);
  const nodes = distinct([...initial, ...events.flatMap((event) => event.nodes)]);
  const lanes = nodes.length * LANE;
  const bars = (event, top) => {
    const x = xOf(stats, event.start);
    const size = html`x="${x}" width="${Math.max(xOf(stats, event.end) - x, MIN_BAR_WIDTH)}" rx="2"`;
    const lane = (node) => html`<rect ${size} y="${top + nodes.indexOf(node) * LANE + 1}" height="${LANE - 2}"/>`;
    const when = `at ${(event.start / SECOND).toFixed(1)} s for ${durationOf(event)}`;
    const where = `node ${event.nodes.join(', ') || 'all'}`;
    return html`<g class="fault"><title>${event.fault} ${when} · ${where} · ${event.detail}</title>
      ${event.nodes.length ? event.nodes.map(lane) : html`<rect class="all" ${size} y="${top}" height="${lanes}"/>`}</g>`;
  };
  const rows = kinds.map((kind, index) => {
    const top = index * (lanes + GAP) + 6;
    return html`<text class="row" x="${LEFT - 10}" y="${top + lanes / 2 + 4}">${kindName(kind)}</text>
      ${nodes.map((_, lane) => level('guide', LEFT, RIGHT, top + (lane + 0.5) * LANE))}
      ${events.filter((event) => event.kind === kind).map((event) => bars(event, top))}`;
  });
  const height = kinds.length * (lanes + GAP) + 8;
  return svgChart('Timeline of faults by kind and node', height, timeAxis(stats, height), rows);
}

function faults(data) {
  const headers = ['start', 'duration', 'fault', 'nodes', 'details'];
  const row = (it) => [num(seconds(it.start, 1)), num(durationOf(it)), it.fault, it.nodes.join(', '), it.detail];
  return section('faults', 'Injected faults', data.fault_records.length === 0 ? note('None.') : [
    note('One lane per node, the first on top. Cluster-wide faults fill all lanes.'),
    timeline(data),
    details('All faults as a list', table('All faults', headers, data.fault_records.map(row))),
  ]);
}

// Draws paths over the shaded faults. Series are `{ name, style }`; `labels` are the y-axis labels, bottom first.
function chart({ stats, fault_records: events }, title, series, labels, paths) {
  const shade = ({ start, end }) => {
    const x = xOf(stats, start);
    return html`<rect x="${x}" y="0" width="${Math.max(xOf(stats, end) - x, 1)}" height="${HEIGHT}"/>`;
  };
  const levels = labels.map((label, nth) => {
    const y = yOf(nth / (labels.length - 1));
    return html`${level('level', LEFT, RIGHT, y)}<text class="value" x="${LEFT - 8}" y="${y + 4}">${label}</text>`;
  });
  const legend = series.map(({ name, style }) => html`<li>${swatch(style)}${name}</li>`);
  const behind = html`<g class="behind">${events.map(shade)}</g>`;
  return html`<h3>${title}</h3><ul class="legend">${legend}</ul>
    ${svgChart(title, HEIGHT, behind, timeAxis(stats, HEIGHT), levels, paths)}`;
}

// Rounds up to a round number that is divisible by four.
function ceiling(value) {
  let scale = 1;
  while (scale * 100 < value) scale *= 10;
  return [4, 8, 12, 20, 40, 60, 80, 100].find((step) => step * scale >= value) * scale;
}

// Draws requests per second as stacked bars. Each series has `of`, which returns its count in a column.
function stacked(data, title, series) {
  const { stats } = data;
  const used = series.filter(({ of }) => stats.columns.some(of));
  const rate = (some, column) => (sum(some.map(({ of }) => of(column))) * SECOND) / stats.column;
  const max = ceiling(Math.max(...stats.columns.map((column) => rate(used, column))));
  const areas = used.map(({ style, of }, index) => {
    const bars = stats.columns.map((column, nth) => {
      const [left, right] = edgesOf(stats, nth);
      const width = right - left > 4 ? right - left - 1 : right - left;
      const [bottom, top] = [index, index + 1].map((end) => yOf(rate(used.slice(0, end), column) / max));
      return of(column) > 0 && html`M${left} ${bottom}h${width}V${top}h-${width}z`;
    });
    return html`<path class="area ${style}" d="${bars}"/>`;
  });
  return chart(data, title, used, [0, 1, 2, 3, 4].map((quarter) => formatCount((max * quarter) / 4)), areas);
}

// Draws the latency of `reads` or `writes`, on a log scale from 0.1 ms to 10 s.
function latency(data, kind) {
  const { stats } = data;
  const series = [
    { name: 'p50', style: 'p50', field: 'median' },
    { name: 'p99', style: 'p99', field: 'high' },
  ];
  const lines = series.map(({ style, field }) => {
    // Draw steps, so that an isolated column is visible.
    const steps = stats.columns.map((column, nth) => {
      if (column[kind] === null) return false;
      const [left, right] = edgesOf(stats, nth);
      const y = yOf(Math.min(Math.max(Math.log10(column[kind][field]) - 5, 0), 5) / 5);
      return html`${stats.columns[nth - 1]?.[kind] ? 'L' : 'M'}${left} ${y}H${right}`;
    });
    return html`<path class="line ${style}" d="${steps}"/>`;
  });
  const labels = ['0.1 ms', '1 ms', '10 ms', '100 ms', '1 s', '10 s'].map((label) => label.replace(' ', '\u202f'));
  return chart(data, `Latency of ${kind}`, series, labels, lines.reverse());
}

const OUTCOMES = { ok: 'succeeded', failed: 'failed', unknown: 'unknown' };

function charts(data) {
  const outcomes = Object.entries(OUTCOMES).map(([style, name]) => ({ name, style, of: (it) => it.outcomes[style] }));
  const workloads = data.workloads.map((name, nth) => ({ name, style: `w${nth}`, of: (it) => it.by_workload[nth] }));
  return section('charts', 'Throughput and latency', [
    data.fault_records.length > 0 && note('Shaded areas mark active faults.'),
    stacked(data, 'Requests per second by outcome', outcomes),
    stacked(data, 'Successful requests per second by workload', workloads),
    latency(data, 'reads'),
    latency(data, 'writes'),
  ]);
}

// ---- tables ----

const MAX_REASONS = 25;

function recovery({ stats: { recoveries } }) {
  const worst = Math.max(1, ...recoveries.map((it) => it.from_begin?.largest ?? 0));
  const times = (spread) => ['median', 'largest'].map((field) => num(spread ? duration(spread[field]) : 'never'));
  const gauge = (spread) => styled('gauge')(html`<svg viewBox="0 0 120 10" aria-hidden="true">
    <rect width="${Math.max(((spread?.largest ?? 0) / worst) * 120, 1.5)}" height="10" rx="2"/></svg>`);
  const row = (it) => [
    html`${it.fault} <span class="kind">${kindName(it.kind)}</span>`,
    num(it.times), ...times(it.from_begin), gauge(it.from_begin), ...times(it.from_end),
  ];
  const headers = ['fault', 'count', 'from start: median', 'max', '', 'from end: median', 'max'];
  return recoveries.length > 0 && section('recovery', 'Recovery time', [
    note('Time from the fault until the first acknowledgement of a write that started after it. '
      + 'The bar shows the maximum from the start of the fault.'),
    table('Time to recover by fault', headers, recoveries.map(row)),
  ]);
}

function requestTable({ stats }) {
  const counts = (outcomes) => [totalOf(outcomes), outcomes.ok, outcomes.failed, outcomes.unknown].map(count);
  const rows = stats.by_workload.map(([[workload, api], outcomes]) => [workload, APIS[api], ...counts(outcomes)]);
  const [title, headers] = ['Requests by workload and API', ['workload', 'API', 'requests', ...Object.values(OUTCOMES)]];
  return section('requests', title, table(title, headers, [...rows, [html`<b>all</b>`, '', ...counts(stats.total)]]));
}

function reasons({ stats }) {
  const list = (title, outcome) => {
    const rows = stats[outcome].slice(0, MAX_REASONS).map(([reason, times]) => [count(times), code(reason)]);
    const others = stats[outcome].slice(MAX_REASONS).map(([, times]) => times);
    return html`<h3>${swatch(outcome)}${title}</h3>
      ${rows.length ? table(title, ['count', 'error'], rows) : note('None.')}
      ${others.length > 0 && note(`${others.length} others, ${formatCount(sum(others))} occurrences in total.`)}`;
  };
  return section('reasons', 'Errors', list('Unknown', 'unknown'), list('Failed (not executed)', 'failed'));
}

function watcherTable({ stats: { watchers } }) {
  const headers = ['watchers', 'API', 'count', 'opened', 'messages', 'events', 'progress', 'compacted'];
  const row = ([[isPartial, api], counts]) =>
    [isPartial ? 'partial, short-lived' : 'all keys', APIS[api], ...counts.map(count)];
  return watchers.length > 0 && section('watchers', 'Watchers', table('Watchers', headers, watchers.map(row)));
}

function checkTable({ checks }) {
  const verdict = (problems) => (problems ? styled('bad')(`${formatCount(problems)} failed`) : styled('good')('passed'));
  const rows = checks.map((check) => [check.name, count(check.checked), check.unit, verdict(check.problems)]);
  return rows.length > 0 && section('checks', 'Checks', table('Checks', ['check', 'checked', '', 'verdict'], rows));
}

// ---- the page ----

const SECTIONS = [header, summary, problemList, faults, charts, recovery, requestTable, reasons, watcherTable, checkTable];

const page = (data) => toMarkup(SECTIONS.map((part) => part(data)));

function show() {
  const data = JSON.parse(document.getElementById('run').textContent);
  document.title = `${verdictOf(data)} · Kvorum torture, seed ${data.seed}`;
  document.querySelector('main').innerHTML = page(data);
  const button = document.querySelector('.repeat button');
  button.hidden = !navigator.clipboard;
  button.addEventListener('click', async () => {
    await navigator.clipboard.writeText(data.run.command);
    button.textContent = 'Copied';
    setTimeout(() => { button.textContent = 'Copy'; }, 1500);
  });
}
