// Live screen: a watch on a prefix. The list freezes while the user reads it, and new changes are buffered. When the
// buffer is full, the watch stops, and later resumes from the last revision.

import { displayKey, get, nameOf, poll, readableRanges, session, sessionEvents, sleep, watch } from '../api.js';
import {
  badge, button, count, empty, field, h, header, input, link, rangeLinks, size, table, time, update,
} from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';

// The capacity of the buffer, and of the list.
const MAX_CHANGES = 2_000;
// In characters. A multiple of four, so that base64 is cut at a byte boundary.
const PREVIEW_LENGTH = 160;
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
  stale: ['No changes can be committed without a quorum', '未达到法定人数时无法提交变更'],
  last: ['See what changed in the last hour', '查看过去一小时的变更'],
  none: ['No changes to show', '暂无变更'],
  all: ['{n} of {all} changes since {time}', '自 {time} 起共 {all} 条变更，显示 {n} 条'],
});

// Returns the start of an item's value, and its size in bytes. Non-text bytes become dots.
export function preview({ value, value_base64: base64 }) {
  if (base64) {
    const text = atob(base64.slice(0, PREVIEW_LENGTH)).replace(/[^ -~]+/g, '·');
    const bytes = Math.floor(base64.replace(/=+$/, '').length * 0.75);
    return [text + (base64.length > PREVIEW_LENGTH ? '…' : ''), bytes];
  }
  if (value === undefined) return ['', null];

  // Force a copy, because a string slice keeps the whole value in memory.
  const text = Array.from(value.slice(0, 2 * PREVIEW_LENGTH))
    .slice(0, PREVIEW_LENGTH)
    .join('');
  return [text + (value.length > text.length ? '…' : ''), new TextEncoder().encode(value).length];
}

function kindOf({ type, version }) {
  if (type === 'delete') return 'deleted';
  return version === 1 ? 'created' : 'changed';
}

// Reduces an event to what the list shows.
function changeOf(event, at) {
  const [text, bytes] = preview(event);
  const name = nameOf(event);
  return {
    kind: kindOf(event),
    revision: event.mod_revision,
    at,
    name,
    text,
    bytes,
    searchText: `${displayKey(name)}\n${text}`.toLowerCase(),
  };
}

const cellsOf = ({ kind, revision, at, name, text, bytes }) => [
  [at && time(at), h('small', t('revision', { revision }))],
  badge(ICONS[kind] ?? 'warn', t(kind)),
  name && h('a', { href: link(kind === 'deleted' ? 'history' : 'keys', name) }, displayKey(name)),
  [name && text ? h('code', text) : text, bytes != null && h('small', size(bytes))],
];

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
  // The list is newest first, the buffer newest last.
  let list = [];
  let buffered = [];
  let total = 0;
  let since = 0;

  // The filters, and the state of the watch and the list.
  let text = '';
  let kindFilter = '';
  let isPaused = false;
  let frozenUntil = 0;
  let state = null;
  // The readable ranges, if the user may not watch this prefix.
  let allowedRanges = null;
  let wake = () => {};

  const matches = ({ kind, name, searchText }) =>
    !name || ((!kindFilter || kind === kindFilter) && searchText.includes(text));
  const isFrozen = () =>
    isPaused
    || Date.now() < frozenUntil
    || body.contains(document.activeElement)
    || bar.getBoundingClientRect().top < 1;

  function contentView(hasRows) {
    if (allowedRanges) return rangeLinks(allowedRanges, (name) => link('live', name));
    if (hasRows) return view;
    if (!session.isStale) return empty(t('live.none'));
    const href = link('history', '', `prefix=${nameOf(search.value)}&from=1h`);
    return empty(t('live.stale'), h('a', { href }, t('live.last')));
  }

  function draw() {
    // The row of a change is rendered once and then reused.
    const matching = list.filter(matches);
    const unrendered = matching.filter(({ row }) => !row);
    const newRows = unrendered.map((one) => ({ key: one.key, cells: cellsOf(one) }));
    const { rows } = table('', columns, newRows).tBodies[0];
    for (const [at, one] of unrendered.entries()) one.row = rows[at];

    update(body, matching.map(({ row }) => row));
    update(content, contentView(matching.length > 0));
    const summary = total > 0 && t('live.all', { n: count(matching.length), all: count(total), time: time(since) });
    update(foot, summary && h('small', summary));
  }

  // Moves buffered changes into the list, and evicts the oldest. Changes that match the filter are evicted last.
  function flush() {
    let matched = 0;
    total += buffered.length;
    list = [...buffered.reverse(), ...list].filter((one, at) => {
      const isMatch = matches(one);
      if (isMatch) matched += 1;
      return at < MAX_CHANGES || (isMatch && matched <= MAX_CHANGES);
    });

    // The watch may be waiting for room in the buffer.
    buffered = [];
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
    const n = buffered.filter(matches).length;
    const status = isPaused && state[0] === 'ok' ? badge('pause', t('live.paused')) : badge(...state);
    // The button is hidden, not removed, to avoid a layout shift.
    const visibility = n || buffered.length >= MAX_CHANGES ? '' : 'hidden';
    update(
      bar,
      button(t(isPaused ? 'live.go' : 'live.pause'), { key: 'pause', onclick: pause }),
      h('div', { key: 'state', role: 'status' }, status),
      button(t('live.new', { n: count(n) }), { key: 'new', style: { visibility }, onclick: showBuffered }),
    );
  }

  function pause() {
    isPaused = !isPaused;
    frozenUntil = 0;
    if (!isFrozen()) flush();
    renderStatus();
  }

  // Handles a watch error, and returns the revision to resume after.
  async function recover({ error }, last, stopped) {
    const { code, details } = error;

    // If the wanted revisions do not exist, mark the gap in the list and continue where the history does.
    const next = { compacted: details.oldest, future_revision: details.current + 1 }[code];
    if (next) {
      const label = t(`live.${code}`, { from: last + 1, to: next - 1 });
      buffered.push({ key: `gap ${Date.now()}`, kind: 'live.gap', revision: next - 1, text: label });
      return next - 1;
    }

    // Otherwise, show the error and retry from the same revision.
    state = ['bad', explain(error)];
    const ranges = code === 'permission_denied' && (await readableRanges(stopped));
    if (!stopped.aborted) allowedRanges = ranges;
    draw();
    await failOver(stopped);
    await sleep(RETRY_BACKOFF);
    return last;
  }

  async function read(prefix, stopped) {
    let last = null;
    let serial = 0;
    let catchUpEnd = 0;
    while (!stopped.aborted) {
      const from = last === null ? '' : `&from_revision=${last + 1}`;
      const messages = watch(`/v1/watch?prefix=${prefix}${from}`, { signal: stopped });
      for await (const { event, data } of messages) {
        if (stopped.aborted) return;
        if (event === 'lost') {
          state = ['warn', t('live.lost')];
          await failOver(stopped);
          continue;
        }
        if (event === 'error') {
          last = await recover(data, last, stopped);
          continue;
        }

        if (event === 'created') {
          const { data: status } = await get('/v1/status', { signal: stopped });
          if (stopped.aborted) return;
          state = ['ok', t('live.follows', { id: status?.node_id ?? session.node })];
          allowedRanges = null;
          draw();
          // Changes received while catching up have no known time.
          catchUpEnd = last === null ? 0 : (status?.revision ?? Infinity);
        }

        last = data.revision;
        const at = last > catchUpEnd ? Date.now() : null;
        for (const one of data.events ?? []) buffered.push({ key: serial++, ...changeOf(one, at) });

        // A full buffer is flushed, unless the user is reading the list. Then the watch is closed.
        if (buffered.length < MAX_CHANGES) continue;
        if (isFrozen()) break;
        flush();
        // Yield to keep the page responsive.
        await sleep(0);
      }

      // Wait for a flush before watching again.
      if (buffered.length < MAX_CHANGES || stopped.aborted) continue;
      state = ['quiet', t('live.waits', { revision: last })];
      await new Promise((resolve) => {
        wake = resolve;
      });
    }
  }

  const search = input({ type: 'search', onchange: () => location.assign(link('live', nameOf(search.value))) });

  function navigate({ rest }) {
    controller.abort();
    wake();
    controller = new AbortController();
    list = [];
    buffered = [];
    total = 0;
    since = Date.now();
    isPaused = false;
    state = ['quiet', t('live.begins')];
    allowedRanges = null;

    search.value = displayKey(rest);
    title(`${t('screen.live')} ${displayKey(rest)}`);
    read(rest, AbortSignal.any([signal, controller.signal]));
    draw();
    renderStatus();
  }

  function changeText({ target }) {
    text = target.value.toLowerCase();
    draw();
  }

  function changeKind({ target }) {
    kindFilter = target.value;
    draw();
  }

  body.onpointermove = () => {
    frozenUntil = Date.now() + HOVER_FREEZE;
  };
  keys.p = [`${t('live.pause')} / ${t('live.go')}`, pause];

  const kinds = Object.keys(ICONS).map((kind) => h('option', { value: kind }, t(kind)));
  const filters = h(
    'div.bar',
    field(t('prefix'), search),
    field(t('live.text'), { oninput: changeText }),
    field(t('live.kind'), h('select', { onchange: changeKind }, h('option', { value: '' }, t('live.any')), kinds)),
  );
  root.append(header(t('screen.live'), t('live.lead')), filters, bar, content, foot);

  sessionEvents.addEventListener('node', draw, { signal });
  navigate(route);
  poll(500, signal, () => {
    if (buffered.length && !isFrozen()) flush();
    renderStatus();
  });
  return { navigate };
}
