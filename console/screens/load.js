// The reads and writes of the last hour by prefix and minute. Each node counts its own, so they are added up.

import { everywhere, get, nameOf, poll, readable, session, shown } from '../api.js';
import { heatMap } from '../chart.js';
import { button, clock, count, empty, h, head, link, table, update } from '../dom.js';
import { add, explain, keep, kept, t } from '../i18n.js';

const PAUSE = 5_000;
// PART is the minutes of a column in the table.
const [MINUTE, MINUTES, PART] = [60_000, 60, 10];

add('load.', {
  title: ['Load by prefix', '各前缀的负载'],
  lead: ['Calls in the last hour, from {n} of {all} {all|node|nodes}', '过去一小时的调用（{n}/{all} 个节点）'],
  map: ['One column per minute; stronger colour means more calls', '每列一分钟，颜色越浓调用越多'],
  none: ['No reads or writes that you may see', '没有您有权查看的读写'],
  own: ['. You see only prefixes whose keys you may all read.', '。仅显示您有权读取其全部键的前缀。'],
  since: ['Node {id} has been counting since it started at {time}.', '节点 {id} 自 {time} 启动后开始计数。'],
  both: ['Both', '全部'],
  reads: ['Reads', '读取'],
  writes: ['Writes', '写入'],
  bare: ['keys without /', '不含 / 的键'],
  table: ['Show as a table', '以表格显示'],
  sum: ['Total', '合计'],
});

const sum = (values) => values.reduce((all, value) => all + value, 0);

// together adds up the answers of nodes to `{ times, rows }`, with rows `{ key, reads, writes }`. Each of their minutes
// counts for the one of the clock in which it began.
function together(answers, now) {
  const first = Math.floor(now / MINUTE) - MINUTES + 1;
  const times = Array.from({ length: MINUTES }, (_, at) => (first + at) * MINUTE);
  const rows = new Map();
  for (const { seconds, prefixes } of answers) {
    const end = Math.floor((now - seconds * 1_000) / MINUTE) - first + 1;
    for (const { prefix, prefix_base64: bytes, reads, writes } of prefixes) {
      const key = nameOf({ key: prefix, key_base64: bytes });
      const before = rows.get(key);
      const added = (kind, values) => times.map((_, at) => (before?.[kind][at] ?? 0) + (values[at - end + values.length] ?? 0));
      rows.set(key, { key, reads: added('reads', reads), writes: added('writes', writes) });
    }
  }
  return { times, rows: [...rows.values()] };
}

const keysOf = (key) => link('keys', '', `prefix=${key}`);

export function show(place, { root, signal }) {
  let [known, own] = [];
  const [top, body, figures] = [h('div'), h('div'), h('details.panel')];
  const map = heatMap({ title: t('load.map'), write: count, pick: (key) => location.assign(keysOf(key)) });
  const content = h('div', { key: 'load' }, map.node, figures);
  root.append(top, body);

  function draw() {
    const kind = kept('load') ?? 'both';
    const choose = (one) => button(t(`load.${one}`), { 'aria-pressed': one === kind, class: one === kind && 'main', onclick: () => {
      keep('load', one);
      draw();
    } });
    const rows = known.rows.map(({ key, reads, writes }) => {
      const values = { reads, writes, both: reads.map((value, at) => value + writes[at]) }[kind];
      return { key, name: shown(key) || t('load.bare'), values, total: sum(values) };
    }).filter(({ total }) => total).sort((one, other) => other.total - one.total);
    update(top, head(t('load.title'), [t('load.lead', known), known.own && t('load.own')], ['both', 'reads', 'writes'].map(choose)));
    update(body, rows.length ? content : empty(t('load.none')),
      h('p', { key: 'young' }, known.young.map((node) => h('small', t('load.since', node), ' '))));
    map.draw(rows, known.times);
    const parts = known.times.filter((_, at) => at % PART === 0);
    const columns = [[t('place.keys'), 'name'], ...[...parts.map(clock), t('load.sum')].map((title) => [title, 'number'])];
    update(figures, h('summary', t('load.table')), table(t('load.title'), columns, rows.map(({ key, name, values, total }) => ({ key,
      cells: [h('a', { href: keysOf(key) }, name), ...parts.map((_, at) => count(sum(values.slice(at * PART, (at + 1) * PART)))), count(total)] }))));
  }

  poll(PAUSE, signal, async () => {
    // The session learns of other nodes by this answer.
    const { data: cluster } = await get('/v1/members', { signal });
    const young = (cluster?.members ?? []).filter(({ status }) => status?.uptime_seconds < (MINUTES * MINUTE) / 1e3)
      .map(({ id, status }) => ({ id, time: clock(Date.now() - 1e3 * status.uptime_seconds) }));
    const answers = await Promise.all(everywhere().map((at) => get('/v1/load', { at, signal })));
    const told = answers.filter(({ ok }) => ok).map(({ data }) => data);
    if (told.length && own === undefined) own = await readable(signal);
    if (signal.aborted) return;
    if (told.length) {
      known = { ...together(told, Date.now()), own, young, n: told.length, all: session.others.length + 1 };
      draw();
    } else if (!known || answers[0].error.code !== 'unreachable') {
      update(top, head(t('load.title'), explain(answers[0].error)));
    }
  });
}
