// The past of many keys: recent deletions, and two moments side by side with the button that undoes what happened between
// them. Each key is written back only if no client has written it since the later moment.
//
// The changes of a confirmed undo are its plan. The tab stores the plan until the last write, so that a failed write or a
// reload, followed by a compaction, cannot leave the undo half done for good.

import { alter, call, changes, everywhere, get, keyOf, nameIn, nameOf, readable, session, shown } from './api.js';
import { badge, button, count, empty, field, form, h, link, panel, sure, table, time, toast, undoing, update } from './dom.js';
import { ask, bytesAt, compare } from './value.js';
import { add, explain, keep, kept, t } from './i18n.js';

// A comparison holds up to KEYS keys and BYTES of values, and `kvorum undo` any number. ROWS are shown at a time.
const [KEYS, BYTES, ROWS] = [1_000, 2 ** 25, 20];
// PAGES of changes are read at a time. A transaction reads up to PART keys, or writes groups of up to PART.
const [PAGES, PART] = [20, 40];
// A plan of PLAN_BYTES fits into one transaction and into the storage of the tab.
const PLAN_BYTES = 3 * 2 ** 20;
// The checkboxes of the form, and their options in `kvorum undo`.
const OPTIONS = { exact: '--exact', leased: '--include-leased', unleased: '--include-expired' };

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
  lock: ['has a lease and may be a lock, so it is left alone', '带有租约，可能是锁，保持不变'],
  leased: ['Also undo keys with a lease, such as locks', '同时撤销带租约的键（例如锁）'],
  unleased: ['Also undo keys with a lease, even if it has ended', '同时撤销带租约的键，即使租约已结束'],
  locks: [' Keys with a lease are restored or deleted, which can take or release a lock: {n}.', '{n} 个带租约的键将被恢复或删除，这可能占用或释放锁。'],
  large: ['The old values are too large to undo here. Run:', '旧值过大，无法在此撤销。请运行：'],
  unsaved: ['The browser cannot store the plan of this undo, so nothing was changed. Use kvorum undo.', '浏览器无法保存撤销计划，未做任何更改。请使用 kvorum undo。'],
  gap: ['A compaction removed the history that shows whether a client has put and deleted some of these keys since.', '历史已被压缩，无法判断其中某些键此后是否被写入后又删除。'],
  unfinished: ['Unfinished undo', '未完成的撤销'],
  rest: ['{count} {n|change is|changes are} not undone yet. This tab keeps the old values, even after a compaction, until you close it.', '还有 {count} 项变更未撤销。关闭此标签页之前，旧值一直保留，不受压缩影响。'],
  resume: ['Finish the undo', '完成撤销'],
  discard: ['Discard', '放弃'],
  forget: ['The old values are removed from this tab. The cluster may no longer have them.', '旧值将从此标签页移除，集群中可能已没有这些值。'],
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
  // Revisions have 16 digits after a restore. They never jump beyond 2^52, so a double holds them exactly.
  if (/^\d+$/.test(text) && Number.isSafeInteger(Number(text))) return Number(text);
  const at = timeIn(text);
  if (!(at >= 0)) throw { message: t('undo.wrong', { text }) };
  const answers = await Promise.all(everywhere().map((node) => get(`/v1/revision?at=${at}`, { at: node, signal })));
  await must(answers.find(({ ok }) => ok) ?? answers[0]);
  const said = answers.map(({ data }) => data?.revision).filter(Boolean).sort((one, other) => one - other);
  return said[said.length >> 1] ?? 0;
}

async function momentOf(revision, signal) {
  const { data } = await get(`/v1/revision?revision=${revision}`, { signal });
  return t('revision', { revision }) + (data?.time_ms ? ` (${time(data.time_ms)})` : '');
}

const valueOf = (item) => item?.value ?? item?.value_base64 ?? '';
// A lease that has ended can't come back, so it makes no difference.
const isSame = (old, other, isEnded) => !old === !other && ['value', 'value_base64', !isEnded && 'lease'].every((part) => old?.[part] === other?.[part]);

// inParts sends the operations of items in transactions, smaller ones if the cluster takes only less, and gives each item
// with its results.
async function* inParts(items, operationsOf, options) {
  for (let [from, most] = [0, PART]; from < items.length;) {
    const part = items.slice(from, from + most);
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

// deletedSince gives the names of those rows that a client put and then deleted after revision `after` and before `before`,
// and whether a compaction may hide some. Such a key is absent before and after, so only the history shows it.
async function deletedSince(rows, prefix, after, before, signal) {
  const absent = new Set(rows.filter(({ then }) => !then).map(({ name }) => name));
  const deleted = new Set();
  let [isWhole, isCut, hasGap] = [false, false, false];
  if (!absent.size || before <= after + 1) return { deleted, hasGap };
  for await (const page of pages(`only=delete&prefix=${prefix}&after=${after}&limit=${KEYS}&names=${KEYS}`, before, signal)) {
    for (const { keys, count: n } of page.changes) {
      for (const name of keys.map(nameOf)) if (absent.delete(name)) deleted.add(name);
      isCut ||= n > keys.length;
    }
    hasGap ||= page.oldest_revision > after;
    isWhole = page.next === null && !isCut;
  }
  const open = isWhole ? [] : [...absent];
  while (open.length) {
    await Promise.all(open.splice(0, 6).map(async (name) => {
      const { data, error } = await ask('GET', 'history', name, `keys_only=true&limit=1&before=${before}`, { signal });
      // A URL cannot name the keys `.` and `..`. Leaving them alone is the safe choice.
      if (error && error.code !== 'misnamed') throw error;
      if (error || data.versions[0]?.revision > after) deleted.add(name);
      hasGap ||= data?.compacted_revision > after;
    }));
  }
  return { deleted, hasGap };
}

const latest = (signal) => must(get('/v1/changes?before=1', { signal }));

// isLeased gives whether the undo of a row could change who holds a lock: it would create, delete or replace a key with a
// lease, or take a key from its present lease.
const isLeased = ({ old, then }) => Boolean(then?.lease && then.lease !== old?.lease)
  || (old?.create_revision !== then?.create_revision && Boolean(old?.lease || then?.lease));
// queuePosition gives the original create revision of a leased key that would be created, or else 0.
const queuePosition = ({ old, then }) => (!then && old.lease ? old.create_revision : 0);

// differences gives `{ rows, isWhole }`, with rows `{ name, key, old, then, isEnded, state }`: each key at both revisions, and why
// it is not to be undone, if so. The rules are those of `kvorum undo`.
async function differences({ prefix, exact, leased, unleased }, from, to, newest, signal) {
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
    isWhole &&= bytes <= BYTES;
    if (bytes > BYTES) break;
    const state = isSame(old, now, isEnded) ? 'back' : now?.mod_revision !== then?.mod_revision ? 'later'
      : !exact && then?.create_revision > from ? 'newer' : isEnded && !unleased ? 'ended'
        : !leased && !unleased && isLeased({ old, then }) && 'lock';
    rows.push({ ...row, old, then, isEnded, state });
  }
  const { deleted } = await deletedSince(rows.filter(({ state }) => !state), prefix, to, newest + 1, signal);
  for (const row of rows) if (deleted.has(row.name)) row.state = 'later';
  return { rows, isWhole };
}

// planOf gives `{ user, prefix, checked, rows }`, with the rows in the order of writing. `checked` is the revision up to which
// deletions are known.
const planOf = (prefix, checked, rows) => ({
  user: session.user, prefix, checked,
  rows: rows.map(({ name, key, old, then, isEnded }) => ({
    name, key, old, isEnded, then: then && { mod_revision: then.mod_revision },
  })).sort((one, other) => queuePosition(one) - queuePosition(other)),
});

// store keeps a plan, or forgets it if it has no rows. It gives whether the browser did so.
function store(plan) {
  const text = plan?.rows.length ? JSON.stringify(plan) : '';
  keep('undo', text, 'sessionStorage');
  return kept('undo', 'sessionStorage') === text;
}

function storedPlan() {
  const plan = JSON.parse(kept('undo', 'sessionStorage') || 'null');
  return plan && (plan.user || '') === (session.user || '') ? plan : null;
}

// send sets the keys of rows to `old` in one transaction, each only if it is still at the revision of `then`. It gives the
// revision, and the rows that were written.
async function send(rows) {
  const guarded = rows.map(({ key, old, then, isEnded }) => {
    // The id of a lease may be more than a double holds.
    const lease = old?.lease && !isEnded ? JSON.rawJSON?.(old.lease) ?? old.lease : undefined;
    return { txn: {
      compare: [{ ...key, target: 'mod_revision', relation: '=', number: then?.mod_revision ?? 0 }],
      then: [old ? { put: { ...key, value: old.value, value_base64: old.value_base64, lease } } : { delete: key }],
    } };
  });
  const groups = [];
  while (guarded.length) groups.push({ txn: { then: guarded.splice(0, PART) } });
  const { revision, results } = await must(call('POST', '/v1/txn', { body: { then: groups } }));
  const outcomes = results.flatMap(({ txn }) => txn.results);
  return { revision, written: rows.filter((_, at) => outcomes[at].txn.succeeded) };
}

// writePart writes the first `length` rows of a plan, and gives how many of them were undone. The guards cannot see a put
// followed by a delete, so the history is checked before the transaction, and after it for the revisions in between.
async function writePart(plan, length) {
  const { revision: now } = await latest();
  const { deleted, hasGap } = await deletedSince(plan.rows, plan.prefix, plan.checked, now + 1);
  const part = plan.rows.slice(0, length).filter(({ name }) => !deleted.has(name));
  Object.assign(plan, { checked: now, rows: plan.rows.filter(({ name }) => !deleted.has(name)) });
  // The user decides whether to go on.
  if (hasGap) throw { message: t('undo.gap') };
  if (!part.length) return 0;
  const { revision, written } = await send(part);
  const { deleted: late } = await deletedSince(written, plan.prefix, now, revision);
  const reverted = written.filter(({ name }) => late.has(name));
  if (reverted.length) await send(reverted.map(({ key }) => ({ key, then: { mod_revision: revision } })));
  plan.rows.splice(0, part.length);
  if (written.length && revision === now + 1) plan.checked = revision;
  return written.length - reverted.length;
}

let isWriting = false;
// An undo in several transactions needs this tab until the last one.
addEventListener('beforeunload', (event) => isWriting && event.preventDefault());

// write makes the changes of a stored plan, and stores what is left of it.
async function write(plan) {
  if (isWriting) return;
  isWriting = true;
  const all = plan.rows.length;
  let [done, most] = [0, KEYS];
  try {
    while (plan.rows.length) {
      // Contenders for a lock that shared a create revision would each be first in the queue.
      const length = Math.min(most, plan.rows.filter((row) => !queuePosition(row)).length) || 1;
      try {
        done += await writePart(plan, length);
      } catch (error) {
        const rest = plan.rows.filter(({ old, isEnded }) => isEnded || !old?.lease || old.lease !== error.details?.lease);
        if (/too_(large|many)/.test(error.code) && length > 1) most = length >> 1;
        else if (error.code === 'lease_not_found' && rest.length < plan.rows.length) plan.rows = rest;
        else throw error;
      } finally {
        store(plan);
      }
    }
    toast([counted('undo.done', done), done < all && t('undo.left', { n: all - done })], 'ok');
  } catch (error) {
    toast(`${counted('undo.done', done)} ${explain(error)}`, 'bad');
  } finally {
    isWriting = false;
  }
}

// undo asks, and writes the keys back. It gives whether anything may have changed.
async function undo(rows, plan, moments) {
  const counts = { deletes: ({ old }) => !old, locks: isLeased, bare: ({ isEnded }) => isEnded };
  const why = [t('undo.sure', moments), Object.entries(counts).map(([words, is]) =>
    rows.some(is) && t(`undo.${words}`, { n: rows.filter(is).length }))];
  if (!(await sure(counted('undo.do', rows.length), why, t('undo.verb')))) return false;
  if (storedPlan()) return true;
  if (!store(plan)) throw { message: t('undo.unsaved') };
  await write(plan);
  return true;
}

// unfinished gives the panel that finishes the stored plan.
function unfinished(plan, again) {
  const discard = async () => {
    if (!(await sure(t('undo.discard'), t('undo.forget'), t('undo.discard'), 'bad'))) return;
    store(null);
    again();
  };
  return panel(t('undo.unfinished'), h('p', h('strong', shown(plan.prefix) || t('all')), ' · ', counted('undo.rest', plan.rows.length)),
    h('p.actions', button(t('undo.resume'), { class: 'main', onclick: () => write(storedPlan() ?? { rows: [] }).then(again) }),
      button(t('undo.discard'), { onclick: discard })));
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
  const { revision: newest, oldest_revision: oldest } = await latest(signal);
  const [wanted, until] = await Promise.all([asked.from, asked.to || `${newest}`].map((text) => revisionIn(text.trim(), signal)));
  if (wanted > until) throw { message: t('undo.order') };
  const [from, to] = [wanted, until].map((revision) => Math.min(newest, Math.max(oldest, revision)));
  const [{ rows, isWhole }, first, last, own] = await Promise.all([
    differences(asked, from, to, newest, signal), momentOf(from, signal), momentOf(to, signal), readable(signal)]);
  const open = rows.filter(({ state }) => !state);
  // Nobody is to delete a prefix by asking for a time before there was one.
  const isEarly = wanted < oldest;
  const options = `--since ${from} --until ${to}${Object.keys(OPTIONS).map((name) => (asked[name] ? ` ${OPTIONS[name]}` : '')).join('')}`;
  const plan = planOf(asked.prefix, newest, open);
  const fits = new Blob([JSON.stringify(plan)]).size <= PLAN_BYTES;
  const [way, list] = [h('div'), h('ul.differences')];
  const onclick = () => undo(open, plan, { from: first, to: last }).then((isDone) => isDone && again(), (error) => toast(explain(error), 'bad'));
  const offer = () => update(way, !isEarly && !storedPlan() && (open.length > 0 || !isWhole) && (session.writing && isWhole && fits
    ? h('p', button(counted('undo.do', open.length), { class: 'main', onclick }))
    : undoing(!isWhole ? t('undo.run') : !fits ? t('undo.large') : !session.mayWrite ? t('undo.never')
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
  const asked = { prefix, from: query.get('from') ?? '', to: query.get('to') ?? '' };
  for (const name in OPTIONS) asked[name] = query.has(name);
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
    Object.keys(OPTIONS).map((name) => h('label.exact', h('input', { type: 'checkbox', name, checked: asked[name] }), ' ', t(`undo.${name}`))),
  ], ''), h('small', t('undo.forms'), ['10m ago', '09:30', '2026-02-11 09:30'].map((one, at) => [at ? ', ' : ' ', h('code.whole', one)]))));
  const plan = storedPlan();
  return plan ? [h('div.moments', unfinished(plan, again)), moments, box] : [moments, box];
}
