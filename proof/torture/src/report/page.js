// Draws the page of a run out of the JSON that stands in it, which `mod.rs` describes. Times are nanoseconds.
//
// All markup is made by `html`, which escapes whatever is put into it: words of nodes and checkers come from outside.

// ---- text ----

class Markup extends String {}

const ENTITIES = { '&': '&amp;', '<': '&lt;', '>': '&gt;', '"': '&quot;', "'": '&#39;' };
// UNSEEN are characters that neither HTML nor SVG may have, and marks of direction, which could hide what is there.
const UNSEEN = /(?![\n\t])[\p{Cc}\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff]/gu;

// written gives a value as markup: nothing for `false` and `null`, lists item by item, numbers to a tenth.
function written(value) {
  if (value instanceof Markup) return value;
  if (value === false || value === null) return '';
  if (Array.isArray(value)) return value.map(written).join('');
  if (typeof value === 'number') return String(Number(value.toFixed(1)));
  return String(value).replace(/[&<>"']/g, (mark) => ENTITIES[mark]).replace(UNSEEN, '\ufffd');
}

const html = (parts, ...values) => new Markup(String.raw({ raw: parts }, ...values.map(written)));

const SECOND = 1e9;
const WAYS = { http: 'HTTP', grpc: 'gRPC', seed: 'seed' };

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const distinct = (numbers) => [...new Set(numbers)].sort((one, other) => one - other);
const grouped = (number) => number.toLocaleString('en').replaceAll(',', '\u2009');
const seconds = (moment, digits) => `${(moment / SECOND).toFixed(digits)}\u202fs`;
const kindName = (kind) => kind.replace('-', ' ');
const lasted = ({ begun, ended }) => duration(Math.max(ended - begun, 0));
const callsOf = ({ ok, failed, unknown }) => ok + failed + unknown;

function duration(nanos) {
  const time = nanos / SECOND;
  const whole = Math.round(time);
  if (whole >= 7200) return `${Math.floor(whole / 3600)} h ${Math.floor((whole % 3600) / 60)} min`;
  if (time >= 120) return `${Math.floor(whole / 60)} min ${whole % 60} s`;
  if (time >= 1) return `${time.toFixed(time >= 10 ? 1 : 2)} s`;
  return `${(time * 1e3).toFixed(time >= 0.01 ? 0 : 1)} ms`;
}

// ---- parts that all sections have ----

const section = (id, title, ...content) => html`<section aria-labelledby="${id}"><h2 id="${id}">${title}</h2>${content}</section>`;
const scroll = (label, content) => html`<div class="scroll" tabindex="0" role="region" aria-label="${label}">${content}</div>`;
const details = (summary, content) => html`<details><summary>${summary}</summary>${content}</details>`;
const note = (text) => html`<p class="note">${text}</p>`;
const swatch = (style) => html`<span class="swatch ${style}"></span>`;

// A cell of a table is its content, or `{ style, content }`.
const styled = (style) => (content) => ({ style, content });
const [num, code] = [styled('num'), styled('code')];
const count = (number) => num(grouped(number));

function table(label, heads, rows) {
  const cell = (it) => (it.style ? html`<td class="${it.style}">${it.content}</td>` : html`<td>${it}</td>`);
  const head = heads.map((name) => html`<th scope="col">${name}</th>`);
  const body = rows.map((row) => html`<tr>${row.map(cell)}</tr>`);
  return scroll(label, html`<table><thead><tr>${head}</tr></thead><tbody>${body}</tbody></table>`);
}

// ---- the verdict ----

function verdictOf({ problems: { length } }) {
  if (length === 0) return 'No promise was broken';
  return length === 1 ? '1 promise was broken' : `${grouped(length)} promises were broken`;
}

function header(data) {
  const { run, seed, problems } = data;
  const facts = { Commit: run.commit, Date: run.date, Nodes: run.nodes, Seed: seed, Duration: duration(run.duration) };
  return html`<header class="${problems.length ? 'broken' : 'held'}">
    <p class="over">Kvorum torture run</p><h1>${verdictOf(data)}</h1>
    ${run.mutant !== null && html`<p class="mutant">The nodes had a mistake built in on purpose:
      <b>${run.mutant}</b>. A run like this should find it.</p>`}
    <dl class="facts">${Object.entries(facts).map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>
    <div class="repeat"><span id="repeat">Repeat it</span><code aria-labelledby="repeat">${run.command}</code>
    <button type="button" hidden>Copy</button></div></header>`;
}

function summary({ run, mishaps, checks, figures: { total, longest_gap: gap, holdings } }) {
  const calls = callsOf(total);
  const share = (part) => [grouped(part), calls ? `${((part * 100) / calls).toFixed(2)}\u202f%` : '–'];
  const tiles = [
    ['Calls', grouped(calls), `${run.duration ? Math.round((calls * SECOND) / run.duration) : 0} per second`],
    ['Carried out', ...share(total.ok)],
    ['Certainly not', ...share(total.failed)],
    ['Unknown', ...share(total.unknown)],
    ['Faults', grouped(sum(mishaps.map((mishap) => mishap.count))), `on ${grouped(mishaps.length)} occasions`],
    ['Longest without a write', gap === null ? '–' : duration(gap), 'between two acknowledged ones'],
    ['Locks held', grouped(holdings), 'times'],
    ['Checked', grouped(sum(checks.map((check) => check.checked))), `by ${checks.length} checkers`],
  ];
  const tile = ([name, value, more]) => html`<div><dt>${name}</dt><dd>${value}</dd><dd class="sub">${more}</dd></div>`;
  return html`<section aria-label="Summary"><dl class="tiles">${tiles.map(tile)}</dl></section>`;
}

// ---- problems: one row for each client, a bar for each call ----

// DRAWN is the most problems that are drawn; all others are listed.
const DRAWN = 25;
// A character of a label is CHARACTER wide, two moments are at least STEP apart, and the first one lies at FIRST.
const [CHARACTER, STEP, FIRST, ROW] = [6.9, 14, 84, 46];

function problemList({ problems }) {
  const rest = problems.slice(DRAWN).map(({ check, text }) => html`<li><b>${check}</b> ${text}</li>`);
  const more = rest.length > 0 && details(`${grouped(rest.length)} more`, html`<ul class="more">${rest}</ul>`);
  return problems.length > 0 && section('problems', 'What went wrong', problems.slice(0, DRAWN).map(problem), more);
}

function problem({ check, text, key, calls, left_out: leftOut }, place) {
  const heads = ['no.', 'in history', 'client', 'node', 'way', 'began', 'took', 'asked', 'told'];
  const row = (call, nth) => [
    nth + 1, call.place, call.client, call.node, WAYS[call.way],
    num(seconds(call.begun, 6)), num(lasted(call)), code(call.asked), code(call.told),
  ];
  return html`<article class="problem"><h3><span class="nr">${place + 1}</span>${check}</h3><p>${text}</p>
    ${key !== null && html`<p class="key">Key <code>${key}</code></p>`}
    ${calls.length > 0 && [
      drawing(place + 1, calls),
      leftOut > 0 && note(`${leftOut} later calls are not drawn.`),
      details('Exact times and whole calls', table('Calls of the problem', heads, calls.map(row))),
    ]}</article>`;
}

const routeOf = (call) => `c${call.client}→n${call.node}`;
const hasEnded = (call) => call.outcome !== 'unknown';

function widthOf(call) {
  const [asked, told] = call.labels.map((label) => [...label].length);
  return Math.max(asked + routeOf(call).length + 5, told + 2) * CHARACTER + 14;
}

// placesOf gives each moment its place. Time is not to scale: only the order of moments tells whether an answer could
// be right, so they keep that, and every bar is as long as its text.
function placesOf(calls) {
  const ended = calls.filter(hasEnded);
  const places = new Map();
  let place = FIRST - STEP;
  for (const moment of distinct([...calls.map((call) => call.begun), ...ended.map((call) => call.ended)])) {
    const ending = ended.filter((call) => call.ended === moment);
    place = Math.max(place + STEP, ...ending.map((call) => (places.get(call.begun) ?? FIRST) + widthOf(call)));
    places.set(moment, place);
  }
  return places;
}

function drawing(number, calls) {
  const places = placesOf(calls);
  const open = calls.filter((call) => !hasEnded(call)).map((call) => places.get(call.begun) + widthOf(call));
  const right = Math.max(...places.values(), ...open) + STEP;
  const clients = distinct(calls.map((call) => call.client));
  const topOf = (client) => clients.indexOf(client) * ROW + 5;
  const guide = (client) => html`${level('guide', FIRST - 8, right, topOf(client) + ROW / 2 - 4)}
    <text class="who" x="0" y="${topOf(client) + ROW / 2}">client ${client}</text>`;
  const bar = (call, nth) => {
    const [x, y, end] = [places.get(call.begun), topOf(call.client), hasEnded(call) ? places.get(call.ended) : right];
    return html`<g class="bar ${call.outcome}">
      <title>client ${call.client} asked node ${call.node} over ${WAYS[call.way]}: ${call.asked} — ${call.told}</title>
      <rect x="${x}" y="${y}" width="${Math.max(end - x, 2)}" height="${ROW - 8}" rx="4"/>
      <text x="${x + 7}" y="${y + 16}"><tspan class="nr">${nth + 1}</tspan>
        <tspan class="route">${routeOf(call)}</tspan> ${call.labels[0]}</text>
      <text class="told" x="${x + 7}" y="${y + 31}">→ ${call.labels[1]}</text></g>`;
  };
  const [width, height] = [Math.round(right + 8), clients.length * ROW + 10];
  return scroll(`Drawing of problem ${number}`, html`
    <svg class="drawing" width="${width}" height="${height}" viewBox="0 0 ${width} ${height}" role="img">
    <title>The calls of problem ${number} in their order, one row for each client</title>
    ${clients.map(guide)}${calls.map(bar)}</svg>`);
}

// ---- charts over the time of the run, all on the same axis ----

const [WIDTH, LEFT, RIGHT, TOP, HEIGHT, AXIS] = [900, 122, 886, 8, 170, 26];

const xOf = ({ span }, moment) => LEFT + Math.min(moment / span, 1) * (RIGHT - LEFT);
const yOf = (share) => HEIGHT - share * (HEIGHT - TOP);
const edgesOf = (figures, column) => [column, column + 1].map((edge) => xOf(figures, edge * figures.column));
const level = (style, from, to, y) => html`<line class="${style}" x1="${from}" x2="${to}" y1="${y}" y2="${y}"/>`;

function plane(title, height, ...content) {
  return scroll(title, html`<svg class="chart" viewBox="0 0 ${WIDTH} ${height + AXIS}" role="img">
    <title>${title}</title>${content}</svg>`);
}

function timeAxis(figures, height) {
  const time = figures.span / SECOND;
  const step = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600, 7200].find((it) => time / it <= 10) ?? 14400;
  return Array.from({ length: Math.floor(time / step) + 1 }, (_, nth) => {
    const [mark, x] = [nth * step, xOf(figures, nth * step * SECOND)];
    const label = time <= 180 ? `${mark}\u202fs` : `${Math.floor(mark / 60)}:${String(mark % 60).padStart(2, '0')}`;
    return html`<line class="tick" x1="${x}" x2="${x}" y1="0" y2="${height + 4}"/>
      <text class="time" x="${x}" y="${height + 19}">${label}</text>`;
  });
}

// A lane of the timeline is LANE high, and GAP lies between two kinds of faults. A bar is at least LEAST wide, so that
// what was short is seen.
const [LANE, GAP, LEAST] = [9, 9, 2.5];

function timeline({ run, figures, mishaps, kinds }) {
  const founders = Array.from({ length: run.nodes }, (_, nth) => nth + 1);
  const nodes = distinct([...founders, ...mishaps.flatMap((mishap) => mishap.nodes)]);
  const lanes = nodes.length * LANE;
  const bars = (mishap, top) => {
    const x = xOf(figures, mishap.begun);
    const size = html`x="${x}" width="${Math.max(xOf(figures, mishap.ended) - x, LEAST)}" rx="2"`;
    const lane = (node) => html`<rect ${size} y="${top + nodes.indexOf(node) * LANE + 1}" height="${LANE - 2}"/>`;
    const when = `at ${(mishap.begun / SECOND).toFixed(1)} s for ${lasted(mishap)}`;
    const where = `node ${mishap.nodes.join(', ') || 'all'}`;
    return html`<g class="fault"><title>${mishap.fault} ${when} · ${where} · ${mishap.detail}</title>
      ${mishap.nodes.length ? mishap.nodes.map(lane) : html`<rect class="all" ${size} y="${top}" height="${lanes}"/>`}</g>`;
  };
  const rows = kinds.map((kind, place) => {
    const top = place * (lanes + GAP) + 6;
    return html`<text class="row" x="${LEFT - 10}" y="${top + lanes / 2 + 4}">${kindName(kind)}</text>
      ${nodes.map((_, lane) => level('guide', LEFT, RIGHT, top + (lane + 0.5) * LANE))}
      ${mishaps.filter((mishap) => mishap.kind === kind).map((mishap) => bars(mishap, top))}`;
  });
  const height = kinds.length * (lanes + GAP) + 8;
  return plane('Timeline of faults by kind and node', height, timeAxis(figures, height), rows);
}

function faults(data) {
  const heads = ['began', 'lasted', 'fault', 'nodes', 'what exactly'];
  const row = (it) => [num(seconds(it.begun, 1)), num(lasted(it)), it.fault, it.nodes.join(', '), it.detail];
  return section('faults', 'What was done to the cluster', data.mishaps.length === 0 ? note('Nothing.') : [
    note('One lane for each node, the first on top. Faults of the whole cluster fill all lanes.'),
    timeline(data),
    details('All faults as a list', table('All faults', heads, data.mishaps.map(row))),
  ]);
}

// chart draws paths before the faults. Series are `{ name, style }`; the labels of the levels go from the bottom up.
function chart({ figures, mishaps }, title, series, labels, paths) {
  const shade = ({ begun, ended }) => {
    const x = xOf(figures, begun);
    return html`<rect x="${x}" y="0" width="${Math.max(xOf(figures, ended) - x, 1)}" height="${HEIGHT}"/>`;
  };
  const levels = labels.map((label, nth) => {
    const y = yOf(nth / (labels.length - 1));
    return html`${level('level', LEFT, RIGHT, y)}<text class="value" x="${LEFT - 8}" y="${y + 4}">${label}</text>`;
  });
  const legend = series.map(({ name, style }) => html`<li>${swatch(style)}${name}</li>`);
  const behind = html`<g class="behind">${mishaps.map(shade)}</g>`;
  return html`<h3>${title}</h3><ul class="legend">${legend}</ul>
    ${plane(title, HEIGHT, behind, timeAxis(figures, HEIGHT), levels, paths)}`;
}

// ceiling gives a round number that is not less than a value, to be divided by four.
function ceiling(value) {
  let scale = 1;
  while (scale * 100 < value) scale *= 10;
  return [4, 8, 12, 20, 40, 60, 80, 100].find((step) => step * scale >= value) * scale;
}

// stacked draws calls per second. Each series has `of`, which gives the count of a column.
function stacked(data, title, series) {
  const { figures } = data;
  const used = series.filter(({ of }) => figures.columns.some(of));
  const rate = (some, column) => (sum(some.map(({ of }) => of(column))) * SECOND) / figures.column;
  const most = ceiling(Math.max(...figures.columns.map((column) => rate(used, column))));
  const areas = used.map(({ style, of }, place) => {
    const bars = figures.columns.map((column, nth) => {
      const [left, right] = edgesOf(figures, nth);
      const width = right - left > 4 ? right - left - 1 : right - left;
      const [bottom, top] = [place, place + 1].map((end) => yOf(rate(used.slice(0, end), column) / most));
      return of(column) > 0 && html`M${left} ${bottom}h${width}V${top}h-${width}z`;
    });
    return html`<path class="area ${style}" d="${bars}"/>`;
  });
  return chart(data, title, used, [0, 1, 2, 3, 4].map((quarter) => grouped((most * quarter) / 4)), areas);
}

// latency draws that of `reads` or `writes`, from 0.1 ms to 10 s by powers of ten.
function latency(data, calls) {
  const { figures } = data;
  const series = [
    { name: 'half of them within', style: 'p50', field: 'median' },
    { name: '99 of 100 within', style: 'p99', field: 'high' },
  ];
  const lines = series.map(({ style, field }) => {
    // Steps, so that a column that stands alone is seen as well.
    const steps = figures.columns.map((column, nth) => {
      if (column[calls] === null) return false;
      const [left, right] = edgesOf(figures, nth);
      const y = yOf(Math.min(Math.max(Math.log10(column[calls][field]) - 5, 0), 5) / 5);
      return html`${figures.columns[nth - 1]?.[calls] ? 'L' : 'M'}${left} ${y}H${right}`;
    });
    return html`<path class="line ${style}" d="${steps}"/>`;
  });
  const labels = ['0.1 ms', '1 ms', '10 ms', '100 ms', '1 s', '10 s'].map((label) => label.replace(' ', '\u202f'));
  return chart(data, `Latency of ${calls}`, series, labels, lines.reverse());
}

const OUTCOMES = { ok: 'carried out', failed: 'certainly not', unknown: 'unknown' };

function charts(data) {
  const outcomes = Object.entries(OUTCOMES).map(([style, name]) => ({ name, style, of: (it) => it.outcomes[style] }));
  const workloads = data.workloads.map((name, nth) => ({ name, style: `w${nth}`, of: (it) => it.by_workload[nth] }));
  return section('charts', 'What clients were told', [
    data.mishaps.length > 0 && note('Shaded: while a fault was going on.'),
    stacked(data, 'Calls per second by outcome', outcomes),
    stacked(data, 'Calls per second that were carried out, by workload', workloads),
    latency(data, 'reads'),
    latency(data, 'writes'),
  ]);
}

// ---- tables ----

// REASONS is the most reasons that are listed.
const REASONS = 25;

function recovery({ figures: { recoveries } }) {
  const worst = Math.max(1, ...recoveries.map((it) => it.from_begin?.largest ?? 0));
  const times = (spread) => ['median', 'largest'].map((field) => num(spread ? duration(spread[field]) : 'never'));
  const gauge = (spread) => styled('gauge')(html`<svg viewBox="0 0 120 10" aria-hidden="true">
    <rect width="${Math.max(((spread?.largest ?? 0) / worst) * 120, 1.5)}" height="10" rx="2"/></svg>`);
  const row = (it) => [
    html`${it.fault} <span class="kind">${kindName(it.kind)}</span>`,
    num(it.times), ...times(it.from_begin), gauge(it.from_begin), ...times(it.from_end),
  ];
  const heads = ['fault', 'times', 'since it began: median', 'largest', '', 'since it ended: median', 'largest'];
  return recoveries.length > 0 && section('recovery', 'How fast it recovered', [
    note('The time from the fault until a client was told that a write was carried out which began after it. '
      + 'The bar is the largest since the beginning.'),
    table('Time to recover by fault', heads, recoveries.map(row)),
  ]);
}

function callTable({ figures }) {
  const counts = (tally) => [callsOf(tally), tally.ok, tally.failed, tally.unknown].map(count);
  const rows = figures.by_workload.map(([[workload, way], tally]) => [workload, WAYS[way], ...counts(tally)]);
  const [title, heads] = ['Calls by workload and way', ['workload', 'way', 'calls', ...Object.values(OUTCOMES)]];
  return section('calls', title, table(title, heads, [...rows, [html`<b>all</b>`, '', ...counts(figures.total)]]));
}

function reasons({ figures }) {
  const list = (title, outcome) => {
    const rows = figures[outcome].slice(0, REASONS).map(([reason, times]) => [count(times), code(reason)]);
    const others = figures[outcome].slice(REASONS).map(([, times]) => times);
    return html`<h3>${swatch(outcome)}${title}</h3>
      ${rows.length ? table(title, ['times', 'what the client was told'], rows) : note('None.')}
      ${others.length > 0 && note(`${others.length} others, ${grouped(sum(others))} times in all.`)}`;
  };
  return section('reasons', 'Why calls did not succeed', list('Unknown', 'unknown'), list('Certainly not carried out', 'failed'));
}

function watcherTable({ figures: { watchers } }) {
  const heads = ['watchers', 'way', 'how many', 'opened', 'messages', 'events', 'progress', 'compacted'];
  const row = ([[isPartial, way], counts]) =>
    [isPartial ? 'of parts, for a while' : 'of everything', WAYS[way], ...counts.map(count)];
  return watchers.length > 0 && section('watchers', 'Watchers', table('Watchers', heads, watchers.map(row)));
}

function checkTable({ checks }) {
  const verdict = (problems) => (problems ? styled('bad')(`${grouped(problems)} broken`) : styled('good')('held'));
  const rows = checks.map((check) => [check.name, count(check.checked), check.unit, verdict(check.problems)]);
  return rows.length > 0 && section('checks', 'What was checked', table('Checks', ['check', 'looked at', '', 'verdict'], rows));
}

// ---- the page ----

const PARTS = [header, summary, problemList, faults, charts, recovery, callTable, reasons, watcherTable, checkTable];

const page = (data) => written(PARTS.map((part) => part(data)));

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
