// Live screen: a watch on a prefix. The list freezes while the user reads it, and new changes are buffered. When the
// buffer is full, the watch stops, and later resumes from the last revision.

import { displayKey, get, parseName, poll, readableRanges, session, sessionEvents, sleep, watch } from '../api.js';
import { ChangeList } from '../change_list.js';
import {
  badge, button, count, empty, field, h, header, input, link, rangeLinks, size, table, time, update,
} from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';

// The number of lists that are kept for the browser's Back and Forward.
const MAX_VISITS = 3;
// How long the list stays frozen after pointer movement.
const HOVER_FREEZE = 5_000;
// The delay before a retry.
const RETRY_BACKOFF = 3_000;
// The icon for each kind of change.
const ICONS = { created: 'plus', changed: 'pen', deleted: 'delete' };

addTexts('live.', {
  lead: ['Changes as they happen, newest first', '实时变更，最新的在最上方'],
  text: ['Text in key or value', '键或值中的文字'],
  kind: ['Change', '变更'],
  any: ['All', '全部'],
  gap: ['gap', '缺失'],
  when: ['Time', '时间'],
  pause: ['Pause', '暂停'],
  go: ['Resume', '继续'],
  new: ['Show {n} new', '显示 {n} 条新变更'],
  begins: ['Connecting…', '正在连接…'],
  follows: ['Live from node {id}', '实时，来自节点 {id}'],
  paused: ['Paused; no changes are lost', '已暂停，不会丢失变更'],
  waits: ['Buffer full; will resume after revision {revision}', '缓冲区已满，稍后从修订号 {revision} 之后继续'],
  lost: ['Connection lost; will resume without a gap', '连接中断，将从原处继续'],
  compacted: ['Revisions {from} to {to} have been compacted and cannot be shown.', '修订号 {from} 至 {to} 已压缩，无法显示其变更。'],
  future_revision: ['The data was restored to revision {to}. Reload any keys that you have open.', '数据已恢复至修订号 {to}，请重新查看各键。'],
  evicted: ['{n} older changes in revisions {from} to {to} no longer fit in the list, and are not searched.', '修订号 {from} 至 {to} 中有 {n} 条较早的变更超出列表容量，不再显示，也不在筛选范围内。'],
  compare: ['See them in History', '在历史中查看'],
  stale: ['No changes can be committed without a quorum', '未达到法定人数时无法提交变更'],
  last: ['See what changed in the last hour', '查看过去一小时的变更'],
  none: ['No changes to show', '暂无变更'],
  all: ['{n} of {all} changes since {time}', '自 {time} 起共 {all} 条变更，显示 {n} 条'],
});

// The latest visits by ID, oldest first. Each has a prefix, its changes, and the state of the controls.
const visits = new Map();
sessionEvents.addEventListener('user', () => visits.clear());

// Returns the visit that belongs to the current entry of the browser's history, or else starts one.
function visitOf(prefix) {
  const known = visits.get(history.state?.live);
  if (known?.prefix === prefix) return known;

  const id = Math.random();
  history.replaceState({ live: id }, '');
  visits.set(id, { prefix, changes: new ChangeList(), isPaused: false });
  if (visits.size > MAX_VISITS) visits.delete(visits.keys().next().value);
  return visits.get(id);
}

const cellsOf = ({ kind, revision, at, name, text, bytes }) => [
  [at && time(at), h('small', t('revision', { revision }))],
  badge(ICONS[kind] ?? 'warn', t(kind)),
  name && h('a', { href: link(kind === 'deleted' ? 'history' : 'keys', name) }, displayKey(name)),
  [name && text ? h('code', text) : text, bytes != null && h('small', size(bytes))],
];

// Describes the changes under `prefix` that have been evicted from the list.
function evictedCells({ n, from, to }, prefix) {
  const href = link('history', '', `prefix=${prefix}&from=${from - 1}&to=${to}`);
  const text = [t('live.evicted', { n: count(n), from, to }), ' ', h('a', { href }, t('live.compare'))];
  return cellsOf({ kind: 'live.gap', revision: to, text });
}

// Fails over if the current node is partitioned, since it would still accept a watch.
const failOver = (signal) => get('/ready', { signal });

export function show(route, { root, title, signal, keys }) {
  const columns = [[t('live.when')], [t('live.kind')], [t('key'), 'name'], [t('value'), 'name']];
  const view = table(t('screen.live'), columns, []);
  const [body] = view.tBodies;
  const bar = h('div.bar sticky');
  const content = h('div');
  const foot = h('p');

  let controller = new AbortController();
  let visit = null;
  // The row of a change is rendered once and then reused.
  const rendered = new WeakMap();

  // The filters, and the state of the watch and the list.
  let text = '';
  let kindFilter = '';
  let frozenUntil = 0;
  let state = null;
  // The readable ranges, if the user may not watch this prefix.
  let allowedRanges = null;
  let wake = () => {};

  const matches = ({ kind, name, searchText }) =>
    !name || ((!kindFilter || kind === kindFilter) && searchText.includes(text));
  const isFrozen = () =>
    visit.isPaused
    || Date.now() < frozenUntil
    || body.contains(document.activeElement)
    || bar.getBoundingClientRect().top < 1;

  function contentView(hasRows) {
    if (allowedRanges) return rangeLinks(allowedRanges, (name) => link('live', name));
    if (hasRows) return view;
    if (!session.isStale) return empty(t('live.none'));
    const href = link('history', '', `prefix=${parseName(search.value)}&from=1h`);
    return empty(t('live.stale'), h('a', { href }, t('live.last')));
  }

  const renderRows = (rows) => [...table('', columns, rows).tBodies[0].rows];

  function draw() {
    const { listed, evicted, total, since } = visit.changes;
    const matching = listed.filter(matches);
    const unrendered = matching.filter((one) => !rendered.has(one));
    const newRows = renderRows(unrendered.map((one) => ({ key: one.key, cells: cellsOf(one) })));
    for (const [at, one] of unrendered.entries()) rendered.set(one, newRows[at]);

    const rows = matching.map((one) => rendered.get(one));
    if (evicted.n > 0) rows.push(...renderRows([{ key: 'evicted', cells: evictedCells(evicted, visit.prefix) }]));
    update(body, rows);
    update(content, contentView(rows.length > 0));

    const n = count(matching.filter(({ name }) => name).length);
    update(foot, total > 0 && h('small', t('live.all', { n, all: count(total), time: time(since) })));
  }

  function flush() {
    visit.changes.flush(matches);
    // The watch may be waiting for room in the buffer.
    wake();
    draw();
  }

  function showBuffered() {
    bar.firstChild.focus();
    scrollTo(0, 0);
    flush();
    renderStatus();
  }

  function renderStatus() {
    const { changes, isPaused } = visit;
    const n = changes.buffered.filter(matches).length;
    const status = isPaused && state[0] === 'ok' ? badge('pause', t('live.paused')) : badge(...state);
    // The button is hidden, not removed, to avoid a layout shift.
    const visibility = n || changes.isBufferFull ? '' : 'hidden';
    update(
      bar,
      button(t(isPaused ? 'live.go' : 'live.pause'), { key: 'pause', onclick: pause }),
      h('div', { key: 'state', role: 'status' }, status),
      button(t('live.new', { n: count(n) }), { key: 'new', style: { visibility }, onclick: showBuffered }),
    );
  }

  function pause() {
    visit.isPaused = !visit.isPaused;
    frozenUntil = 0;
    if (!isFrozen()) flush();
    renderStatus();
  }

  // Handles a watch error, so that the watch can resume.
  async function recover({ error }, changes, stopped) {
    const { code, details } = error;

    // If the wanted revisions do not exist, mark the gap in the list and continue where the history does.
    const next = { compacted: details.oldest, future_revision: details.current + 1 }[code];
    if (next) {
      changes.addGap(next - 1, t(`live.${code}`, { from: changes.last + 1, to: next - 1 }));
      changes.last = next - 1;
      return;
    }

    // Otherwise, show the error and retry from the same revision.
    state = ['bad', explain(error)];
    const ranges = code === 'permission_denied' && (await readableRanges(stopped));
    if (!stopped.aborted) allowedRanges = ranges;
    draw();
    await failOver(stopped);
    await sleep(RETRY_BACKOFF);
  }

  async function read({ prefix, changes }, stopped) {
    let catchUpEnd = 0;
    while (!stopped.aborted) {
      if (changes.isBufferFull) {
        state = ['quiet', t('live.waits', { revision: changes.last })];
        await new Promise((resolve) => {
          wake = resolve;
        });
        continue;
      }

      const from = changes.last === null ? '' : `&from_revision=${changes.last + 1}`;
      const messages = watch(`/v1/watch?prefix=${prefix}${from}`, { signal: stopped });
      for await (const { event, data } of messages) {
        if (stopped.aborted) return;
        if (event === 'lost') {
          state = ['warn', t('live.lost')];
          await failOver(stopped);
          continue;
        }
        if (event === 'error') {
          await recover(data, changes, stopped);
          continue;
        }

        const isFirst = changes.last === null;
        if (isFirst) changes.since = Date.now();
        changes.last = data.revision;

        if (event === 'created') {
          // This read is not repeated, so with a signal its failure would leave a working watch marked as stale.
          const { data: status } = await get('/v1/status', { quiet: true });
          if (stopped.aborted) return;
          state = ['ok', t('live.follows', { id: status?.node_id ?? session.node })];
          allowedRanges = null;
          draw();
          // Changes received while catching up have no known time.
          catchUpEnd = isFirst ? 0 : (status?.revision ?? Infinity);
        }

        const at = data.revision > catchUpEnd ? Date.now() : null;
        for (const one of data.events ?? []) changes.addEvent(one, at);

        // A full buffer is flushed, unless the user is reading the list. Then the watch is closed until the next flush.
        if (!changes.isBufferFull) continue;
        if (isFrozen()) break;
        flush();
        // Yield to keep the page responsive.
        await sleep(0);
      }
    }
  }

  const search = input({ type: 'search', onchange: () => location.assign(link('live', parseName(search.value))) });

  const textBox = input({ oninput: changeFilters });
  const kinds = Object.keys(ICONS).map((kind) => h('option', { value: kind }, t(kind)));
  const kindBox = h('select', { onchange: changeFilters }, h('option', { value: '' }, t('live.any')), kinds);

  function changeFilters() {
    visit.filters = [textBox.value, kindBox.value];
    text = textBox.value.toLowerCase();
    kindFilter = kindBox.value;
    draw();
  }

  function navigate({ rest }) {
    controller.abort();
    wake();
    controller = new AbortController();
    visit = visitOf(rest);
    // Rows of different visits have the same keys, and must not be patched into each other.
    body.replaceChildren();
    state = ['quiet', t('live.begins')];
    allowedRanges = null;

    search.value = displayKey(rest);
    title(`${t('screen.live')} ${displayKey(rest)}`);
    if (visit.filters) [textBox.value, kindBox.value] = visit.filters;
    read(visit, AbortSignal.any([signal, controller.signal]));
    changeFilters();
    renderStatus();
  }

  body.onpointermove = () => {
    frozenUntil = Date.now() + HOVER_FREEZE;
  };
  keys.p = [`${t('live.pause')} / ${t('live.go')}`, pause];

  const filters = h(
    'div.bar',
    field(t('prefix'), search),
    field(t('live.text'), textBox),
    field(t('live.kind'), kindBox),
  );
  root.append(header(t('screen.live'), t('live.lead')), filters, bar, content, foot);

  sessionEvents.addEventListener('node', draw, { signal });
  navigate(route);
  poll(500, signal, () => {
    if (visit.changes.buffered.length && !isFrozen()) flush();
    renderStatus();
  });
  return { navigate };
}
