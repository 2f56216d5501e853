// Changes of keys as they happen. The list holds still while somebody reads it, and what comes meanwhile waits. Beyond
// 2,000 the page keeps the revision alone, and reads on from it later.

import { changes, follow, get, nameOf, poll, readable, session, shown, sleep } from '../api.js';
import { badge, button, count, empty, field, h, head, input, link, offers, size, table, time, update } from '../dom.js';
import { add, explain, t } from '../i18n.js';

// MOST changes wait at a time, and as many are in the list.
const MOST = 2_000;
// LENGTH is that of a preview, in letters; a multiple of four, so that it cuts base64 between bytes.
const LENGTH = 160;
// STILL is how long the list holds after the pointer has moved on it, and RETRY the time to another try.
const [STILL, RETRY] = [5_000, 3_000];
// KINDS are those of changes, with their icons.
const KINDS = { created: 'plus', changed: 'pen', deleted: 'delete' };

add('live.', {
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
  paused: ['Paused; no change is lost', '已暂停，不会丢失变更'],
  waits: ['Many changes are waiting; those after revision {revision} follow', '等待的变更较多，修订号 {revision} 之后的随后读取'],
  lost: ['Connection lost; it resumes without a gap', '连接中断，将从原处继续'],
  compacted: ['The changes of revisions {from} to {to} are compacted and cannot be shown.', '修订号 {from} 至 {to} 已压缩，无法显示其变更。'],
  future_revision: ['The data was restored to revision {to}. Look at the keys again.', '数据已恢复至修订号 {to}，请重新查看各键。'],
  stale: ['Nothing can change without a majority', '没有多数节点时无法产生变更'],
  last: ['See what changed in the last hour', '查看过去一小时的变更'],
  none: ['No changes to show', '暂无变更'],
  all: ['{n} of {all} changes since {time}', '自 {time} 起共 {all} 条变更，显示 {n} 条'],
});

// preview gives the beginning of an item's value, and its bytes. Bytes that are no text are dots.
export function preview({ value, value_base64: base64 }) {
  if (base64) {
    const text = atob(base64.slice(0, LENGTH)).replace(/[^ -~]+/g, '·');
    return [text + (base64.length > LENGTH ? '…' : ''), Math.floor(base64.replace(/=+$/, '').length * 0.75)];
  }
  if (value === undefined) return ['', null];
  // A part that is no copy keeps the whole in memory.
  const text = Array.from(value.slice(0, 2 * LENGTH)).slice(0, LENGTH).join('');
  return [text + (value.length > text.length ? '…' : ''), new TextEncoder().encode(value).length];
}

// changeOf keeps of an event what the list shows.
function changeOf(event, at) {
  const [text, bytes] = preview(event);
  const name = nameOf(event);
  return {
    kind: event.type === 'delete' ? 'deleted' : event.version === 1 ? 'created' : 'changed',
    revision: event.mod_revision, at, name, text, bytes, words: `${shown(name)}\n${text}`.toLowerCase(),
  };
}

const cellsOf = ({ kind, revision, at, name, text, bytes }) => [
  [at && time(at), h('small', t('revision', { revision }))],
  badge(KINDS[kind] ?? 'warn', t(kind)),
  name && h('a', { href: link(kind === 'deleted' ? 'history' : 'keys', name) }, shown(name)),
  [name && text ? h('code', text) : text, bytes != null && h('small', size(bytes))],
];

// turn has another node called if this one is cut off, which opens a stream all the same.
const turn = (signal) => get('/ready', { signal });

export function show(place, { root, title, signal, keys }) {
  const columns = [[t('live.when')], [t('live.kind')], [t('key'), 'name'], [t('value'), 'name']];
  const view = table(t('place.live'), columns, []);
  const [body] = view.tBodies;
  const [bar, content, foot] = [h('div.bar stays'), h('div'), h('p')];

  let over = new AbortController();
  // The list, the newest first, and what waits, the newest last.
  let [list, fresh, told, since] = [[], [], 0, 0];
  let [text, only, isPaused, still, state] = ['', '', false, 0, null];
  // The ranges of a user who may not watch this prefix.
  let own = null;
  let wake = () => {};

  const matches = ({ kind, name, words }) => !name || ((!only || kind === only) && words.includes(text));
  const isHeld = () => isPaused || Date.now() < still || body.contains(document.activeElement)
    || bar.getBoundingClientRect().top < 1;

  function draw() {
    const chosen = list.filter(matches);
    const bare = chosen.filter(({ row }) => !row);
    const { rows } = table('', columns, bare.map((one) => ({ key: one.key, cells: cellsOf(one) }))).tBodies[0];
    bare.forEach((one, at) => {
      one.row = rows[at];
    });
    update(body, chosen.map(({ row }) => row));
    update(content, own ? offers(own, (name) => link('live', name)) : chosen.length ? view : !session.isStale ? empty(t('live.none'))
      : empty(t('live.stale'), h('a', { href: link('history', '', `prefix=${nameOf(search.value)}&from=1h`) }, t('live.last'))));
    update(foot, told > 0 && h('small', t('live.all', { n: count(chosen.length), all: count(told), time: time(since) })));
  }

  // take puts into the list what waits. Old changes leave it, and last those that match the filter.
  function take() {
    let [all, fit] = [0, 0];
    told += fresh.length;
    list = [...fresh.reverse(), ...list].filter((one) => {
      const isFit = matches(one) && fit++ < MOST;
      return all++ < MOST || isFit;
    });
    fresh = [];
    wake();
    draw();
  }

  function tell() {
    const n = fresh.filter(matches).length;
    update(bar,
      button(t(isPaused ? 'live.go' : 'live.pause'), { key: 'pause', onclick: pause }),
      h('div', { key: 'state', role: 'status' },
        isPaused && state[0] === 'ok' ? badge('pause', t('live.paused')) : badge(...state)),
      // It keeps its place, so that nothing moves.
      button(t('live.new', { n: count(n) }), { key: 'new', style: { visibility: n || fresh.length >= MOST ? '' : 'hidden' }, onclick: () => {
        bar.firstChild.focus();
        scrollTo(0, 0);
        take();
        tell();
      } }));
  }

  function pause() {
    [isPaused, still] = [!isPaused, 0];
    if (!isHeld()) take();
    tell();
  }

  // mend gives the revision to go on behind after an error.
  async function mend({ error }, last, ended) {
    const { code, details } = error;
    const next = { compacted: details.oldest, future_revision: details.current + 1 }[code];
    if (next) {
      const words = t(`live.${code}`, { from: last + 1, to: next - 1 });
      fresh.push({ key: `gap ${Date.now()}`, kind: 'live.gap', revision: next - 1, text: words });
      return next - 1;
    }
    state = ['bad', explain(error)];
    const ranges = code === 'permission_denied' && (await readable(ended));
    if (!ended.aborted) own = ranges;
    draw();
    await turn(ended);
    await sleep(RETRY);
    return last;
  }

  async function read(prefix, ended) {
    let [last, serial, known] = [null, 0, 0];
    while (!ended.aborted) {
      const from = last === null ? '' : `&from_revision=${last + 1}`;
      for await (const { event, data } of follow(`/v1/watch?prefix=${prefix}${from}`, { signal: ended })) {
        if (ended.aborted) return;
        if (event === 'lost') {
          state = ['warn', t('live.lost')];
          await turn(ended);
          continue;
        }
        if (event === 'error') {
          last = await mend(data, last, ended);
          continue;
        }
        if (event === 'created') {
          const { data: status } = await get('/v1/status', { signal: ended });
          if (ended.aborted) return;
          [state, own] = [['ok', t('live.follows', { id: status?.node_id ?? session.node })], null];
          draw();
          // Nobody saw when those happened that come late.
          known = last === null ? 0 : status?.revision ?? Infinity;
        }
        last = data.revision;
        const at = last > known ? Date.now() : null;
        for (const one of data.events ?? []) fresh.push({ key: serial++, ...changeOf(one, at) });
        if (fresh.length < MOST) continue;
        if (isHeld()) break;
        take();
        // The page stays usable meanwhile.
        await sleep(0);
      }
      if (fresh.length < MOST || ended.aborted) continue;
      state = ['quiet', t('live.waits', { revision: last })];
      await new Promise((resolve) => {
        wake = resolve;
      });
    }
  }

  const search = input({ type: 'search', onchange: () => location.assign(link('live', nameOf(search.value))) });

  function move({ rest }) {
    over.abort();
    wake();
    over = new AbortController();
    [list, fresh, told, since, isPaused, state] = [[], [], 0, Date.now(), false, ['quiet', t('live.begins')]];
    own = null;
    search.value = shown(rest);
    title(`${t('place.live')} ${shown(rest)}`);
    read(rest, AbortSignal.any([signal, over.signal]));
    draw();
    tell();
  }

  body.onpointermove = () => {
    still = Date.now() + STILL;
  };
  keys.p = [`${t('live.pause')} / ${t('live.go')}`, pause];
  root.append(head(t('place.live'), t('live.lead')), h('div.bar',
    field(t('prefix'), search),
    field(t('live.text'), { oninput: ({ target }) => {
      text = target.value.toLowerCase();
      draw();
    } }),
    field(t('live.kind'), h('select', { onchange: ({ target }) => {
      only = target.value;
      draw();
    } }, h('option', { value: '' }, t('live.any')), Object.keys(KINDS).map((kind) =>
      h('option', { value: kind }, t(kind)))))), bar, content, foot);
  changes.addEventListener('node', draw, { signal });
  move(place);
  poll(500, signal, () => {
    if (fresh.length && !isHeld()) take();
    tell();
  });
  return { move };
}
