// Load screen: reads and writes in the last hour, by prefix and minute, summed over the nodes, and slow requests.

import { displayKey, get, liveOrigins, nameOf, poll, readableRanges, resultsByNode, session } from '../api.js';
import { heatMap } from '../chart.js';
import { button, clock, count, empty, h, header, link, table, update } from '../dom.js';
import { addTexts, explain, loadSetting, saveSetting, t } from '../i18n.js';
import { slowRequests } from '../slow.js';

const POLL_INTERVAL = 5_000;
const MINUTE = 60_000;
const MINUTES = 60;
const COLUMN_MINUTES = 10;
// Unless all are shown: the number of top-level prefixes, and of the prefixes below each.
const MAX_GROUPS = 20;
const MAX_CHILDREN = 5;
// The number of prefixes that a node tracks.
const MAX_TRACKED = 256;
// Matches a name up to its first slash, ignoring a leading one.
const TOP_LEVEL = /^(%2F)?.+?%2F/;

addTexts('load.', {
  title: ['Load by prefix', '各前缀的负载'],
  lead: ['Requests in the last hour, from {n} of {all} {all|node|nodes}', '过去一小时的请求（{n}/{all} 个节点）'],
  map: ['One column per minute; stronger colour means more requests', '每列一分钟，颜色越鲜明，请求越多'],
  none: ['No reads or writes that you can view', '没有您有权查看的读写'],
  own: ['. Only prefixes that you can read in full are shown.', '。仅显示您有权读取其全部键的前缀。'],
  since: ['Node {id} has been counting since it started at {time}.', '节点 {id} 自 {time} 启动后开始计数。'],
  both: ['Both', '全部'],
  reads: ['Reads', '读取'],
  writes: ['Writes', '写入'],
  bare: ['keys without /', '不含 / 的键'],
  table: ['Show as a table', '以表格显示'],
  sum: ['Total', '合计'],
  all: ['Show {n} more {n|prefix|prefixes}', '显示其余 {n} 个前缀'],
  tracked: ['A node counts only its {max} busiest prefixes, so totals may be too low.', '每个节点只统计最繁忙的 {max} 个前缀，合计可能偏低。'],
});

const sum = (values) => values.reduce((all, value) => all + value, 0);

// Sums the nodes' responses into `{ times, rows }`, with rows `{ key, reads, writes }`. Each node's one-minute buckets
// are assigned to the wall-clock minute in which they started.
function aggregate(responses, now) {
  const first = Math.floor(now / MINUTE) - MINUTES + 1;
  const times = Array.from({ length: MINUTES }, (_, at) => (first + at) * MINUTE);

  const rows = new Map();
  for (const { seconds, prefixes } of responses) {
    // The column that follows this node's newest bucket.
    const end = Math.floor((now - seconds * 1_000) / MINUTE) - first + 1;
    for (const { prefix, prefix_base64: bytes, reads, writes } of prefixes) {
      const key = nameOf({ key: prefix, key_base64: bytes });
      const before = rows.get(key);
      const added = (kind, values) =>
        times.map((_, at) => (before?.[kind][at] ?? 0) + (values[at - end + values.length] ?? 0));
      rows.set(key, { key, reads: added('reads', reads), writes: added('writes', writes) });
    }
  }
  return { times, rows: [...rows.values()] };
}

const keysOf = (key) => link('keys', '', `prefix=${key}`);

const rankedRow = (key, values) => ({ key, name: displayKey(key) || t('load.bare'), values, total: sum(values) });
const busiestFirst = (one, other) => other.total - one.total;

// Returns the top-level prefixes that have requests of the given kind, busiest first, each with its `children`. A prefix
// with a single row is represented by that row.
function rankGroups(rows, kind) {
  const ranked = rows
    .map(({ key, reads, writes }) => rankedRow(key, { reads, writes }[kind] ?? reads.map((n, at) => n + writes[at])))
    .filter(({ total }) => total)
    .sort(busiestFirst);

  const groupOf = ([key, members]) => {
    if (members.length === 1) return { ...members[0], children: [] };
    const values = members[0].values.map((_, at) => sum(members.map((member) => member.values[at])));
    const children = members.filter((member) => member.key !== key).map((member) => ({ ...member, isNested: true }));
    return { ...rankedRow(key, values), children };
  };
  return Array.from(Map.groupBy(ranked, ({ key }) => TOP_LEVEL.exec(key)?.[0] ?? key), groupOf).sort(busiestFirst);
}

const rowsOf = (groups, maxChildren) => groups.flatMap((group) => [group, ...group.children.slice(0, maxChildren)]);

// Renders the heat map's data as a table, with a column for every COLUMN_MINUTES.
function loadTable(rows, times) {
  const starts = times.filter((_, at) => at % COLUMN_MINUTES === 0);
  const titles = [...starts.map(clock), t('load.sum')];
  const columns = [[t('screen.keys'), 'name'], ...titles.map((title) => [title, 'number'])];

  const rowOf = ({ key, name, values, total }) => {
    const sums = starts.map((_, at) => count(sum(values.slice(at * COLUMN_MINUTES, (at + 1) * COLUMN_MINUTES))));
    return { key, cells: [h('a', { href: keysOf(key) }, name), ...sums, count(total)] };
  };
  return table(t('load.title'), columns, rows.map(rowOf));
}

export function show(route, { root, signal }) {
  let stats;
  let ranges;
  let showsAll = false;

  const top = h('div');
  const body = h('div');
  const tableView = h('details.panel');
  const map = heatMap({ title: t('load.map'), format: count, pick: (key) => location.assign(keysOf(key)) });
  const content = h('div', { key: 'load' }, map.node, tableView);
  const slow = slowRequests(signal);
  root.append(top, body, slow.node);

  function kindButton(kind, isChosen) {
    const onclick = () => {
      saveSetting('load', kind);
      draw();
    };
    return button(t(`load.${kind}`), { 'aria-pressed': isChosen, class: isChosen && 'main', onclick });
  }

  function showAll() {
    showsAll = true;
    draw();
  }

  function draw() {
    const kind = loadSetting('load') ?? 'both';
    const buttons = ['both', 'reads', 'writes'].map((one) => kindButton(one, one === kind));
    update(top, header(t('load.title'), [t('load.lead', stats), stats.ranges && t('load.own')], buttons));

    const groups = rankGroups(stats.rows, kind);
    const all = rowsOf(groups);
    const rows = showsAll ? all : rowsOf(groups.slice(0, MAX_GROUPS), MAX_CHILDREN);
    const notes = stats.restarted.map((node) => t('load.since', node));
    if (stats.isPartial) notes.unshift(t('load.tracked', { max: MAX_TRACKED }));

    const n = all.length - rows.length;
    update(
      body,
      rows.length ? content : empty(t('load.none')),
      n > 0 && h('p', { key: 'more' }, button(t('load.all', { n }), { onclick: showAll })),
      h('p', { key: 'notes' }, notes.map((note) => h('small', note, ' '))),
    );
    map.draw(rows, stats.times);
    update(tableView, h('summary', t('load.table')), loadTable(rows, stats.times));
  }

  poll(POLL_INTERVAL, signal, async () => {
    // This request also discovers the other nodes.
    const { data: cluster } = await get('/v1/members', { signal });
    const restarted = (cluster?.members ?? [])
      .filter(({ status }) => status?.uptime_seconds < (MINUTES * MINUTE) / 1e3)
      .map(({ id, status }) => ({ id, time: clock(Date.now() - 1e3 * status.uptime_seconds) }));

    // Each node counts only its own requests.
    const responses = await Promise.all(liveOrigins().map((at) => get('/v1/load', { at, signal })));
    const results = resultsByNode(responses);
    if (results.length && ranges === undefined) ranges = await readableRanges(signal);
    if (signal.aborted) return;

    // If the query fails on every node, the last counts stay on the screen.
    if (results.length) {
      stats = {
        ...aggregate(results, Date.now()),
        ranges,
        restarted,
        isPartial: results.some(({ prefixes }) => prefixes.length >= MAX_TRACKED),
        n: results.length,
        all: session.others.length + 1,
      };
      draw();
    } else if (!stats || responses[0].error.code !== 'unreachable') {
      update(top, header(t('load.title'), explain(responses[0].error)));
    }
    await slow.refresh(cluster?.members ?? []);
  });
}
