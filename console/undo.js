// The past of many keys: recent deletions, and two moments side by side with the button that undoes what happened between
// them. Each key is written back only if it is still as it was at the later moment.

import { alter, call, changes, everywhere, get, keyOf, nameIn, nameOf, readable, session, shown } from './api.js';
import { badge, button, count, empty, field, form, h, link, panel, sure, table, time, toast, undoing, update } from './dom.js';
import { bytesAt, compare } from './value.js';
import { add, explain, t } from './words.js';

// A comparison holds up to KEYS keys and BYTES of values, and `kvorum undo` any number. ROWS are shown at a time.
const [KEYS, BYTES, ROWS] = [1_000, 2 ** 25, 20];
// PAGES of changes are read at a time. A transaction has up to PART keys, and about PART_BYTES.
const [PAGES, PART, PART_BYTES] = [20, 40, 2 ** 21];

add('undo.', {
  lately: ['Recently deleted', '最近删除'],
  when: ['Time', '时间'],
  keys: ['{count} {n|key|keys}', '{count} 个键'],
  review: ['Review and undo', '查看并撤销'],
  none: ['No deleted keys', '没有已删除的键'],
  yours: ['No deleted keys that you may read', '没有您有权读取的已删除键'],
  why: ['Deletions are listed while their history is kept. To find keys whose lease has ended, compare two moments.', '删除记录在历史保留期间列出。要查找租约已结束的键，请对比两个时刻。'],
  far: ['Searched back to revision {revision}.', '已查找至修订号 {revision}。'],
  moments: ['Compare two moments', '对比两个时刻'],
  from: ['From', '从'],
  to: ['To', '到'],
  now: ['now', '现在'],
  forms: ['A revision, or a time in your time zone, such as', '修订号或本地时间，例如'],
  compare: ['Compare', '对比'],
  wrong: ['“{text}” is neither a revision nor a time.', '“{text}”既不是修订号，也不是时间。'],
  order: ['The first moment is later than the second. Swap them.', '第一个时刻晚于第二个，请对调。'],
  early: ['The history starts at {moment}, so the comparison starts there. To undo, choose that moment or a later one.', '历史始于{moment}，因此从那里开始对比。若要撤销，请选择该时刻或更晚的时刻。'],
  between: ['From {from} to {to}', '从{from} 到{to}'],
  same: ['No keys differ between these moments.', '这两个时刻之间没有键不同。'],
  part: ['Only keys that you may read are compared.', '仅对比您有权读取的键。'],
  many: ['Too much has changed to show all of it here. Choose a longer prefix or a shorter time.', '变更太多，无法全部显示。请缩小前缀或时间范围。'],
  back: ['already undone', '已撤销'],
  later: ['changed again since, and left alone', '之后又被修改，保持不变'],
  newer: ['created since, and left alone', '之后新建，保持不变'],
  ended: ['its lease has ended, so it is left alone', '租约已结束，保持不变'],
  unleased: ['Also bring back keys whose lease has ended', '同时恢复租约已结束的键'],
  exact: ['Also undo keys that were created in between', '同时撤销期间新建的键'],
  do: ['Undo {count} {n|change|changes}', '撤销 {count} 项变更'],
  verb: ['Undo', '撤销'],
  sure: ['All changes between {from} and {to} are reverted, whoever made them. Only later writes are kept.', '{from}与{to}之间的所有变更都将撤销，无论由谁写入。仅保留此后的写入。'],
  deletes: [' Keys that did not exist then are deleted: {n}.', '{n} 个当时不存在的键将被删除。'],
  done: ['{count} {n|change was|changes were} undone.', '已撤销 {count} 项变更。'],
  left: [' Left alone because somebody has changed them: {n}.', '{n} 个键已被他人修改，保持不变。'],
  bare: [' Keys whose lease has ended come back without one, and never expire: {n}.', '{n} 个键的租约已结束，恢复后不带租约，不会过期。'],
  on: ['Turn writing on', '开启写入'],
  off: [' to undo this here, or run:', ' 以在此撤销，或运行：'],
  never: ['This console is read-only. To undo here, start the nodes with --console full. Or run:', '控制台为只读。以 --console full 启动节点即可在此撤销，或运行：'],
  run: ['To undo this, run:', '若要撤销，请运行：'],
});

const placeOf = (prefix, query) => link('history', '', `prefix=${prefix}&${new URLSearchParams(query)}`);
const counted = (key, n) => t(key, { n, count: count(n) });
const wrong = (words) => h('p.wrong', { role: 'alert' }, words);

async function must(asked) {
  const { data, error } = await asked;
  if (error) throw error;
  return data;
}

// pages gives pages of `/v1/changes`, from the revision below `before` back.
async function* pages(query, before, signal) {
  for (let page = 0; page < PAGES && before !== null; page += 1) {
    const data = await must(get(`/v1/changes?${query}${before ? `&before=${before}` : ''}`, { signal }));
    before = data.next;
    yield data;
  }
}

// hasEnded gives whether an item had a lease that has ended. `known` keeps the answers.
async function hasEnded(item, known, signal) {
  return item?.lease && (await (known[item.lease] ??= get(`/v1/leases/${item.lease}`, { signal }))).error?.code === 'lease_not_found';
}

function deletionRow({ revision, time_ms: ms, count: n, prefix: key, prefix_base64: base64, keys }) {
  const shared = keyOf(nameOf({ key, key_base64: base64 }));
  const prefix = nameIn(n > 1 && shared.includes('/') ? shared.slice(0, shared.lastIndexOf('/') + 1) : shared);
  const names = keys.slice(0, 3).map((one) => shown(nameOf(one))).join(', ') + (n > 3 ? ', …' : '');
  return { key: revision, cells: [
    [ms && time(ms), h('small', t('revision', { revision }))],
    [h('strong', shown(prefix)), n > 1 && [prefix && ' · ', counted('undo.keys', n), h('small', names)]],
    h('a', { href: placeOf(prefix, { from: revision - 1, to: revision }) }, t('undo.review')),
  ] };
}

async function showDeletions(box, signal, found = [], before = 0) {
  const enough = found.length + ROWS;
  for await (const page of pages(`only=delete&limit=${ROWS}`, before, signal)) {
    // Expired keys and the locks of past sessions would crowd out the rest.
    const [asked, known] = [[], {}];
    const named = page.changes.flatMap(({ revision, keys }) => keys.map((key) => ({ ...key, revision: revision - 1, keys_only: true })));
    for await (const [, [read]] of inParts(named, (one) => [{ get: one }], { reads: true, signal })) asked.push(hasEnded(read.get.items[0], known, signal));
    const ended = await Promise.all(asked);
    found.push(...page.changes.filter(({ keys, count: n }) => ended.splice(0, keys.length).filter(Boolean).length < n));
    before = page.next;
    if (found.length >= enough) break;
  }
  const more = () => told(box, signal, showDeletions(box, signal, [...found], before));
  const columns = [[t('undo.when'), 'whole'], [t('place.keys'), 'name'], [t('undo.verb'), 'whole']];
  update(box, found.length || before ? panel(t('undo.lately'), h('p', t('undo.why')),
    table(t('undo.lately'), columns, found.map(deletionRow)),
    before && h('p.actions', h('small', t('undo.far', { revision: before })), button(t('more'), { onclick: more })))
    : empty(t((await readable(signal)) ? 'undo.yours' : 'undo.none'), t('undo.why')));
}

// timeIn reads `10m ago`, `09:30` of today, or a date with its time.
function timeIn(text) {
  const [, many, unit] = /^(\d+) ?([smhd])(?: ago)?$/.exec(text) ?? [];
  if (unit) return Date.now() - many * 1e3 * { s: 1, m: 60, h: 3_600, d: 86_400 }[unit];
  if (/^\d\d?:\d\d(:\d\d)?$/.test(text)) return new Date().setHours(...`${text}:0`.split(':').slice(0, 3), 0);
  return /^\d{4}-\d\d-\d\d[ T]\d/.test(text) ? Date.parse(text.replace(' ', 'T')) : NaN;
}

// revisionIn gives the revision of a moment, or 0 if no node's notes reach back that far. A node that was down or has a
// wrong clock names another one than the rest, so the middle one counts.
async function revisionIn(text, signal) {
  if (/^\d{1,15}$/.test(text)) return Number(text);
  const at = timeIn(text);
  if (!(at >= 0)) throw { message: t('undo.wrong', { text }) };
  const answers = await Promise.all(everywhere().map((node) => get(`/v1/moments?at=${at}`, { at: node, signal })));
  await must(answers.find(({ ok }) => ok) ?? answers[0]);
  const said = answers.map(({ data }) => data?.revision).filter(Boolean).sort((one, other) => one - other);
  return said[said.length >> 1] ?? 0;
}

async function momentOf(revision, signal) {
  const { data } = await get(`/v1/moments?revision=${revision}`, { signal });
  return t('revision', { revision }) + (data?.time_ms ? ` (${time(data.time_ms)})` : '');
}

const valueOf = (item) => item?.value ?? item?.value_base64 ?? '';
// A lease that has ended can't come back, so it makes no difference.
const isSame = (old, other, isEnded) => !old === !other && ['value', 'value_base64', !isEnded && 'lease'].every((part) => old?.[part] === other?.[part]);

// inParts sends the operations of items in transactions, smaller ones if the cluster takes only less, and gives each item
// with its results.
async function* inParts(items, operationsOf, options) {
  for (let [from, most] = [0, PART]; from < items.length;) {
    let bytes = 0;
    const part = items.slice(from, from + most).filter((item, at) => (bytes += valueOf(item.old).length) < PART_BYTES || !at);
    const then = part.flatMap(operationsOf);
    const { data, error } = await call('POST', '/v1/txn', { ...options, body: { then } });
    if (/too_(large|many)/.test(error?.code) && most > 1) most >>= 1;
    else if (error) throw error;
    else {
      for (const item of part) yield [item, data.results.splice(0, then.length / part.length)];
      from += part.length;
    }
  }
}

// differences gives `{ rows, isWhole }`, with rows `{ name, key, old, then, isEnded, state }`: each key at both revisions, and why
// it is not to be undone, if so. The rules are those of `kvorum undo`.
async function differences({ prefix, exact, unleased }, from, to, signal) {
  const [keys, rows, known] = [new Map(), [], {}];
  let [isWhole, isCut, bytes] = [false, false, 0];
  for await (const page of pages(`prefix=${prefix}&after=${from}&limit=${KEYS}&names=${KEYS}`, to + 1, signal)) {
    for (const change of page.changes) {
      for (const key of change.keys) keys.set(nameOf(key), key);
      isCut ||= change.count > change.keys.length || keys.size > KEYS;
    }
    isWhole = page.next === null && !isCut;
    if (isCut) break;
  }
  const named = [...keys].slice(0, KEYS).map(([name, key]) => ({ name, key })).sort((a, b) => (keyOf(a.name) < keyOf(b.name) ? -1 : 1));
  const reads = ({ key }) => [from, to, undefined].map((revision) => ({ get: { ...key, revision } }));
  for await (const [row, results] of inParts(named, reads, { reads: true, signal })) {
    const [old, then, now] = results.map((result) => result.get.items[0]);
    const isEnded = await hasEnded(old, known, signal);
    if (isSame(old, then, isEnded)) continue;
    bytes += valueOf(old).length + valueOf(then).length;
    if (bytes > BYTES) return { rows, isWhole: false };
    const state = isSame(old, now, isEnded) ? 'back' : now?.mod_revision !== then?.mod_revision ? 'later'
      : !exact && then?.create_revision > from ? 'newer' : isEnded && !unleased && 'ended';
    rows.push({ ...row, old, then, isEnded, state });
  }
  return { rows, isWhole };
}

// undo asks, and writes the keys back. It gives whether anything may have changed.
async function undo(rows, moments) {
  const deletes = rows.filter(({ old }) => !old).length;
  const bare = rows.filter(({ isEnded }) => isEnded).length;
  const why = [t('undo.sure', moments), deletes > 0 && t('undo.deletes', { n: deletes }), bare > 0 && t('undo.bare', { n: bare })];
  if (!(await sure(counted('undo.do', rows.length), why, t('undo.verb')))) return false;
  const guarded = ({ key, old, then, isEnded }) => {
    // The id of a lease may be more than a double holds.
    const lease = old?.lease && !isEnded ? JSON.rawJSON?.(old.lease) ?? old.lease : undefined;
    return [{ txn: {
      compare: [{ ...key, target: 'mod_revision', relation: '=', number: then?.mod_revision ?? 0 }],
      then: [old ? { put: { ...key, value: old.value, value_base64: old.value_base64, lease } } : { delete: key }],
    } }];
  };
  let done = 0;
  try {
    for await (const [, [{ txn }]] of inParts(rows, guarded)) done += txn.succeeded;
    toast([counted('undo.done', done), done < rows.length && t('undo.left', { n: rows.length - done })], 'ok');
  } catch (error) {
    toast(`${counted('undo.done', done)} ${explain(error)}`, 'bad');
  }
  return true;
}

// differenceItem compares the values of a key once somebody opens it.
function differenceItem({ name, old, then, state }) {
  const [kind, shape] = !then ? ['deleted', 'delete'] : old ? ['changed', 'pen'] : ['created', 'plus'];
  const ontoggle = ({ target }) => target.children.length > 1
    || target.append(compare([h('a', { href: link('history', name) }, t('place.history')), bytesAt(old)], ['', bytesAt(then)]));
  return h('li', h('details', { ontoggle },
    h('summary', badge(shape, t(kind)), h('span.name', shown(name)), state && h('small', t(`undo.${state}`)))));
}

async function showComparison(box, asked, signal, again) {
  const { revision: newest, oldest_revision: oldest } = await must(get('/v1/changes?before=1', { signal }));
  const [wanted, until] = await Promise.all([asked.from, asked.to || `${newest}`].map((text) => revisionIn(text.trim(), signal)));
  if (wanted > until) throw { message: t('undo.order') };
  const [from, to] = [wanted, until].map((revision) => Math.min(newest, Math.max(oldest, revision)));
  const [{ rows, isWhole }, first, last, own] = await Promise.all([
    differences(asked, from, to, signal), momentOf(from, signal), momentOf(to, signal), readable(signal)]);
  const open = rows.filter(({ state }) => !state);
  // Nobody is to delete a prefix by asking for a time before there was one.
  const isEarly = wanted < oldest;
  const options = `--since ${from} --until ${to}${asked.exact ? ' --exact' : ''}${asked.unleased ? ' --ended-leases' : ''}`;
  const [way, list] = [h('div'), h('ul.differences')];
  const onclick = () => undo(open, { from: first, to: last }).then((isDone) => isDone && again(), (error) => toast(explain(error), 'bad'));
  const offer = () => update(way, !isEarly && (open.length > 0 || !isWhole) && (session.writing && isWhole
    ? h('p', button(counted('undo.do', open.length), { class: 'main', onclick }))
    : undoing(!isWhole ? t('undo.run') : !session.mayWrite ? t('undo.never')
      : [button(t('undo.on'), { onclick: () => alter('session', { writing: true }) }), t('undo.off')], asked.prefix, options)));
  const more = button(t('more'), { onclick: () => {
    list.append(...rows.slice(list.children.length, list.children.length + 5 * ROWS).map(differenceItem));
    more.hidden = list.children.length === rows.length;
  } });
  more.click();
  offer();
  changes.addEventListener('session', offer, { signal });
  box.replaceChildren(panel(t('undo.between', { from: first, to: last }),
    isEarly && h('p', badge('warn', t('undo.early', { moment: first }))), !isWhole && h('p', badge('warn', t('undo.many'))),
    own && h('p', t('undo.part')), isWhole && !rows.length && h('p', t('undo.same')), way, list, more));
}

const told = (box, signal, work) => work.catch((error) => signal.aborted || box.replaceChildren(wrong(explain(error))));

// overview gives the comparison that the address names, or else recent deletions, below the form that asks for one.
// `again` has it made anew.
export function overview({ query, prefix = '' }, signal, again) {
  const asked = { prefix, from: query.get('from') ?? '', to: query.get('to') ?? '', exact: query.has('exact'), unleased: query.has('unleased') };
  const box = h('div', h('p.panel', t('loading')));
  told(box, signal, asked.from ? showComparison(box, asked, signal, again) : showDeletions(box, signal));
  const go = ({ start, ...given }) => {
    const place = placeOf(start === shown(prefix) ? prefix : nameOf(start), given);
    if (place === location.hash) again();
    else location.assign(place);
  };
  const moments = h('div.moments', panel(t('undo.moments'), form(t('undo.compare'), go, [
    field(t('prefix'), { name: 'start', value: shown(prefix), placeholder: t('all') }),
    field(t('undo.from'), { name: 'from', value: asked.from || '10m ago', required: true }),
    field(t('undo.to'), { name: 'to', value: asked.to, placeholder: t('undo.now') }),
    ['exact', 'unleased'].map((name) => h('label.exact', h('input', { type: 'checkbox', name, checked: asked[name] }), ' ', t(`undo.${name}`))),
  ], ''), h('small', t('undo.forms'), ['10m ago', '09:30', '2026-02-11 09:30'].map((one, at) => [at ? ', ' : ' ', h('code.whole', one)]))));
  return [moments, box];
}
