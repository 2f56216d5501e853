// History across keys: recent deletions, and the diff between two points in time, with undo. A key is reverted only if
// no client has written it since the later point.
//
// A confirmed undo is a plan, which the tab stores until the last write. A failed write or a reload, followed by a
// compaction, therefore cannot leave the undo permanently half done.

import {
  decodeKey, displayKey, encodeKey, get, liveOrigins, nameOf, readableRanges, request, session, sessionEvents,
  updateSession,
} from './api.js';
import {
  authorOf, badge, button, confirmDialog, count, empty, field, form, h, link, panel, table, time, toast, undoCommand,
  update,
} from './dom.js';
import { compare, keyRequest, valueBytes } from './value.js';
import { addTexts, explain, loadSetting, saveSetting, t } from './i18n.js';

// Limits on the keys and value bytes of a comparison. `kvorum undo` has none.
const MAX_KEYS = 1_000;
const MAX_BYTES = 2 ** 25;
// Rows shown at a time.
const PAGE_ROWS = 20;
// Pages of changes read at a time.
const MAX_PAGES = 20;
// Keys per read transaction or per nested write transaction.
const BATCH_SIZE = 40;
// A plan of this size fits into one transaction and into the tab's storage.
const MAX_PLAN_BYTES = 3 * 2 ** 20;
// kube-apiserver's default prefix, and the key that it writes at each compaction, whatever its prefix is.
const KUBERNETES_REGISTRY = '/registry/';
const KUBERNETES_COMPACTION_KEY = 'compact_rev_key';
// The form's checkboxes, and the equivalent `kvorum undo` flags.
const OPTIONS = { exact: '--delete-created', leased: '--include-leased', unleased: '--include-expired' };

addTexts('undo.', {
  lately: ['Recently deleted', '最近删除'],
  when: ['Time', '时间'],
  keys: ['{count} {n|key|keys}', '{count} 个键'],
  review: ['Review and undo', '查看并撤销'],
  none: ['No deleted keys', '没有已删除的键'],
  yours: ['No deleted keys that you can read', '没有您有权读取的已删除键'],
  why: ['Deletions are listed until their history is compacted. To find keys whose lease has expired, compare two points in time.', '删除记录在历史被压缩前一直列出。要查找租约已过期的键，请对比两个时间点。'],
  far: ['Searched back to revision {revision}.', '已查找至修订号 {revision}。'],
  title: ['Compare two points in time', '对比两个时间点'],
  from: ['From', '从'],
  to: ['To', '到'],
  now: ['now', '现在'],
  forms: ['A revision, or a time in your time zone, such as', '修订号或本地时间，例如'],
  compare: ['Compare', '对比'],
  wrong: ['“{text}” is neither a revision nor a time.', '“{text}”既不是修订号，也不是时间。'],
  months: ['“{text}” is ambiguous. Write {minutes} for minutes, or {days} for months.', '“{text}”有歧义。分钟请写 {minutes}，月份请写 {days}。'],
  order: ['From is later than To. Swap them.', '起始时间晚于结束时间，请对调。'],
  early: ['The history starts at {start}, so the comparison starts there. To undo, choose that point or a later one.', '历史始于{start}，因此从那里开始对比。若要撤销，请选择该时间点或更晚的时间点。'],
  between: ['From {from} to {to}', '从{from} 到{to}'],
  same: ['No keys differ between these points in time.', '这两个时间点之间没有差异。'],
  part: ['Only keys that you can read are compared.', '仅对比您有权读取的键。'],
  many: ['Too many changes to show. Choose a longer prefix or a shorter time range.', '变更太多，无法全部显示。请缩小前缀或时间范围。'],
  back: ['already undone', '已撤销'],
  later: ['skipped: modified since', '已跳过：之后又被修改'],
  newer: ['skipped: newly created', '已跳过：新建的键'],
  ended: ['skipped: lease expired', '已跳过：租约已过期'],
  lock: ['skipped: has a lease and may be a lock', '已跳过：带有租约，可能是锁'],
  leased: ['Include leased keys, such as locks', '包含带租约的键（例如锁）'],
  unleased: ['Include leased keys, even if the lease has expired', '包含带租约的键，即使租约已过期'],
  locks: [' Leased keys to be restored or deleted, which can acquire or release a lock: {n}.', '{n} 个带租约的键将被恢复或删除，这可能获取或释放锁。'],
  large: ['The old values are too large to undo here. Run:', '旧值过大，无法在此撤销。请运行：'],
  unsaved: ['The browser could not store the undo plan, so nothing was changed. Use kvorum undo.', '浏览器无法保存撤销计划，未做任何更改。请使用 kvorum undo。'],
  gap: ['The history has been compacted, so it is unknown whether some of these keys were since written and deleted again.', '历史已被压缩，无法判断其中某些键此后是否被写入后又删除。'],
  unfinished: ['Unfinished undo', '未完成的撤销'],
  rest: ['{count} {n|change is|changes are} not undone yet. This tab keeps the old values, even after a compaction, until you close it.', '还有 {count} 项变更未撤销。关闭此标签页之前，旧值一直保留，不受压缩影响。'],
  resume: ['Finish the undo', '完成撤销'],
  discard: ['Discard', '放弃'],
  forget: ['The old values are removed from this tab. The cluster may no longer have them.', '旧值将从此标签页移除，集群中可能已没有这些值。'],
  exact: ['Also delete keys created in this time range', '同时删除此期间新建的键'],
  do: ['Undo {count} {n|change|changes}', '撤销 {count} 项变更'],
  verb: ['Undo', '撤销'],
  sure: ['All changes between {from} and {to} will be reverted, regardless of who made them. Later writes are kept.', '{from}与{to}之间的所有变更都将撤销，无论由谁写入。仅保留此后的写入。'],
  authors: ['The changes to undo were made by {authors}.', '待撤销变更的作者：{authors}。'],
  deletes: [' Newly created keys to be deleted: {n}.', '{n} 个当时不存在的键将被删除。'],
  done: ['{count} {n|change was|changes were} undone.', '已撤销 {count} 项变更。'],
  left: [' Skipped because another client modified them: {n}.', '{n} 个键已被其他客户端修改，已跳过。'],
  bare: [' Keys whose lease has expired are restored without a lease, and never expire: {n}.', '{n} 个键的租约已过期，恢复后不带租约，永不过期。'],
  singly: [' This is not atomic: Kubernetes needs a revision for each key.', '此操作不是原子的：Kubernetes 要求每个键单独占用一个修订版本。'],
  on: ['Enable editing', '启用编辑'],
  off: [' to undo this here, or run:', ' 以在此撤销，或运行：'],
  never: ['This console is read-only. To undo here, start the nodes with --console full. Or run:', '控制台为只读。以 --console full 启动节点即可在此撤销，或运行：'],
  run: ['To undo this, run:', '若要撤销，请运行：'],
});

const compareLink = (prefix, query) => link('history', '', `prefix=${prefix}&${new URLSearchParams(query)}`);
const counted = (key, n) => t(key, { n, count: count(n) });
const errorLine = (label) => h('p.error', { role: 'alert' }, label);

async function unwrap(pending) {
  const { data, error } = await pending;
  if (error) throw error;
  return data;
}

// Yields pages of `/v1/changes` older than revision `before`, newest first.
async function* pages(query, before, signal) {
  for (let page = 0; page < MAX_PAGES && before !== null; page += 1) {
    const data = await unwrap(get(`/v1/changes?${query}${before ? `&before=${before}` : ''}`, { signal }));
    before = data.next;
    yield data;
  }
}

// Returns whether an item had a lease that no longer exists. `cache` holds the responses.
async function hasExpiredLease(item, cache, signal) {
  const lookUp = (lease) => (cache[lease] ??= get(`/v1/leases/${lease}`, { signal }));
  return item?.lease && (await lookUp(item.lease)).error?.code === 'lease_not_found';
}

function deletionRow({ revision, time_ms: ms, count: n, prefix: key, prefix_base64: base64, keys, author }) {
  // The keys may differ first inside a character.
  const bytes = decodeKey(nameOf({ key, key_base64: base64 }));
  const shared = n > 1 ? bytes.replace(/([\xc2-\xf4]|[\xe0-\xf4][\x80-\xbf]|[\xf0-\xf4][\x80-\xbf]{2})$/, '') : bytes;
  const prefix = encodeKey(n > 1 && shared.includes('/') ? shared.slice(0, shared.lastIndexOf('/') + 1) : shared);
  const examples = keys.slice(0, 3).map((one) => displayKey(nameOf(one)));
  const names = examples.join(', ') + (n > 3 ? ', …' : '');

  return {
    key: revision,
    cells: [
      [
        ms && time(ms),
        h('small', t('revision', { revision })),
        author && h('small', t('author.by', { author: authorOf(author) })),
      ],
      [h('strong', displayKey(prefix)), n > 1 && [prefix && ' · ', counted('undo.keys', n), h('small', names)]],
      h('a', { href: compareLink(prefix, { from: revision - 1, to: revision }) }, t('undo.review')),
    ],
  };
}

// Returns the deletions among `changes` that are not only of keys whose lease has expired. Expired keys and old
// sessions' locks would drown out the other deletions.
async function withoutExpired(changes, signal) {
  // Read each key just before its deletion, to learn its lease.
  const checks = [];
  const cache = {};
  const named = changes.flatMap(({ revision, keys }) =>
    keys.map((key) => ({ ...key, revision: revision - 1, keys_only: true })),
  );
  try {
    for await (const [, [read]] of inBatches(named, (one) => [{ get: one }], { reads: true, signal })) {
      checks.push(hasExpiredLease(read.get.items[0], cache, signal));
    }
  } catch (error) {
    // A deletion may be in the revision gap of a recovery.
    if (error.code !== 'compacted') throw error;
  }

  // The results are in the order of the keys, so each change takes its own from the front.
  const expired = await Promise.all(checks);
  return changes.filter(({ keys, count: n }) => expired.splice(0, keys.length).filter(Boolean).length < n);
}

async function showDeletions(box, signal, found = [], before = 0) {
  const enough = found.length + PAGE_ROWS;
  for await (const page of pages(`only=delete&limit=${PAGE_ROWS}`, before, signal)) {
    found.push(...(await withoutExpired(page.changes, signal)));
    before = page.next;
    if (found.length >= enough) break;
  }

  if (!found.length && !before) {
    const isRestricted = await readableRanges(signal);
    update(box, empty(t(isRestricted ? 'undo.yours' : 'undo.none'), t('undo.why')));
    return;
  }

  const more = () => showErrors(box, signal, showDeletions(box, signal, [...found], before));
  const columns = [[t('undo.when'), 'whole'], [t('screen.keys'), 'name'], [t('undo.verb'), 'whole']];
  const footer =
    before && h('p.actions', h('small', t('undo.far', { revision: before })), button(t('more'), { onclick: more }));
  update(
    box,
    panel(t('undo.lately'), h('p', t('undo.why')), table(t('undo.lately'), columns, found.map(deletionRow)), footer),
  );
}

// Parses `10m ago`, `09:30` (today), or a date and time.
function parseTime(text) {
  const [, amount, unit] = /^(\d+) ?([smhd])(?: ago)?$/.exec(text) ?? [];
  if (unit) return Date.now() - amount * 1e3 * { s: 1, m: 60, h: 3_600, d: 86_400 }[unit];
  if (/^\d\d?:\d\d(:\d\d)?$/.test(text)) return new Date().setHours(...`${text}:0`.split(':').slice(0, 3), 0);
  return /^\d{4}-\d\d-\d\d[ T]\d/.test(text) ? Date.parse(text.replace(' ', 'T')) : NaN;
}

// Resolves a revision or time to a revision, or to 0 if no node's records go back that far. Uses the median across
// nodes, because one that was down or has clock skew disagrees with the rest.
async function resolveRevision(text, signal) {
  // Revisions have up to 16 digits after a bump. They stay below 2^53, so a double holds them exactly.
  if (/^\d+$/.test(text) && Number.isSafeInteger(Number(text))) return Number(text);

  const [, months] = /^(\d+) ?M(?: ago)?$/.exec(text) ?? [];
  if (months) throw { message: t('undo.months', { text, minutes: `${months}m`, days: `${months * 30}d` }) };

  const at = parseTime(text);
  if (!(at >= 0)) throw { message: t('undo.wrong', { text }) };

  // The lookup fails only if no node answers it.
  const responses = await Promise.all(liveOrigins().map((node) => get(`/v1/revision?at=${at}`, { at: node, signal })));
  await unwrap(responses.find(({ ok }) => ok) ?? responses[0]);
  const revisions = responses
    .map(({ data }) => data?.revision)
    .filter(Boolean)
    .sort((one, other) => one - other);
  return revisions[revisions.length >> 1] ?? 0;
}

async function describeRevision(revision, signal) {
  const { data } = await get(`/v1/revision?revision=${revision}`, { signal });
  return t('revision', { revision }) + (data?.time_ms ? ` (${time(data.time_ms)})` : '');
}

const valueOf = (item) => item?.value ?? item?.value_base64 ?? '';
// An expired lease cannot be restored, so it is not compared.
const isSame = (old, other, isExpired) =>
  !old === !other && ['value', 'value_base64', !isExpired && 'lease'].every((name) => old?.[name] === other?.[name]);

// Sends the items' operations in transactions, halving the batch if it exceeds the cluster's limits. Yields each item
// with its results.
async function* inBatches(items, operationsOf, options) {
  let from = 0;
  let limit = BATCH_SIZE;
  while (from < items.length) {
    const batch = items.slice(from, from + limit);
    const then = batch.flatMap(operationsOf);
    const { data, error } = await request('POST', '/v1/txn', { ...options, body: { then } });
    if (/too_(large|many)/.test(error?.code) && limit > 1) {
      limit >>= 1;
      continue;
    }
    if (error) throw error;

    // Every item has the same number of operations.
    for (const item of batch) yield [item, data.results.splice(0, then.length / batch.length)];
    from += batch.length;
  }
}

// Returns the names of the rows that a client put and then deleted between revisions `after` and `before` (exclusive),
// and whether a compaction may hide some. Such a key is absent at both ends, so only the history shows it.
async function deletedSince(rows, prefix, after, before, signal) {
  const absent = new Set(rows.filter(({ then }) => !then).map(({ name }) => name));
  const deleted = new Set();
  let isComplete = false;
  let isTruncated = false;
  let hasGap = false;
  if (!absent.size || before <= after + 1) return { deleted, hasGap };

  // The list of deletions usually settles the question for all keys at once.
  const query = `only=delete&prefix=${prefix}&after=${after}&limit=${MAX_KEYS}&names=${MAX_KEYS}`;
  for await (const page of pages(query, before, signal)) {
    for (const { keys, count: n } of page.changes) {
      for (const name of keys.map(nameOf)) if (absent.delete(name)) deleted.add(name);
      isTruncated ||= n > keys.length;
    }
    hasGap ||= page.oldest_revision > after;
    isComplete = page.next === null && !isTruncated;
  }

  // If the list was incomplete, check the history of each remaining key, a few at a time.
  const pending = isComplete ? [] : [...absent];
  while (pending.length) {
    await Promise.all(
      pending.splice(0, 6).map(async (name) => {
        const newest = `keys_only=true&limit=1&before=${before}`;
        const { data, error } = await keyRequest('GET', 'history', name, newest, { signal });
        // A URL cannot address the keys `.` and `..`. Skipping them is safe.
        if (error && error.code !== 'misnamed') throw error;
        if (error || data.versions[0]?.revision > after) deleted.add(name);
        hasGap ||= data?.compacted_revision > after;
      }),
    );
  }
  return { deleted, hasGap };
}

const latest = (signal) => unwrap(get('/v1/changes?before=1', { signal }));

// Returns whether undoing a row could change a lock's holder: it would create, delete or replace a leased key, or
// detach a key from its current lease.
const isLeased = ({ old, then }) =>
  Boolean(then?.lease && then.lease !== old?.lease)
  || (old?.create_revision !== then?.create_revision && Boolean(old?.lease || then?.lease));

// Returns the original create revision of a leased key that would be recreated, or else 0.
const queuePosition = ({ old, then }) => (!then && old.lease ? old.create_revision : 0);

// Returns `{ named, isComplete }`: the keys changed after revision `from` and up to `to`, in key order, each as
// `{ name, key, authors }`.
async function changedKeys(prefix, from, to, signal) {
  const keys = new Map();
  let isComplete = false;
  let isTruncated = false;
  const query = `prefix=${prefix}&after=${from}&limit=${MAX_KEYS}&names=${MAX_KEYS}`;
  for await (const page of pages(query, to + 1, signal)) {
    for (const change of page.changes) {
      for (const key of change.keys) {
        const name = nameOf(key);
        if (!keys.has(name)) keys.set(name, { name, key, authors: new Set() });
        keys.get(name).authors.add(authorOf(change.author));
      }
      isTruncated ||= change.count > change.keys.length || keys.size > MAX_KEYS;
    }
    isComplete = page.next === null && !isTruncated;
    if (isTruncated) break;
  }

  const named = [...keys.values()].slice(0, MAX_KEYS).sort((a, b) => (decodeKey(a.name) < decodeKey(b.name) ? -1 : 1));
  return { named, isComplete };
}

// Returns why an undo skips a key, or false if it does not. `old` and `then` are the key at the two compared revisions,
// the first of which is `from`, and `now` is its current version.
function skipReason({ old, then, now, isExpired }, from, { exact, leased, unleased }) {
  if (isSame(old, now, isExpired)) return 'back';
  if (now?.mod_revision !== then?.mod_revision) return 'later';
  if (!exact && then?.create_revision > from) return 'newer';
  if (isExpired && !unleased) return 'ended';
  if (!leased && !unleased && isLeased({ old, then })) return 'lock';
  return false;
}

// Returns `{ rows, isComplete }`, with rows `{ name, key, old, then, isExpired, state, authors }`: each key at both
// revisions, the reason to skip it, if any, and who changed it. Follows the same rules as `kvorum undo`:
// `tests/undo_cases.json` runs against both.
async function differences(params, from, to, newest, signal) {
  const { prefix } = params;
  const { named, isComplete } = await changedKeys(prefix, from, to, signal);

  // Read each key at both revisions and now. Keep those that differ, until their values exceed the limit.
  const rows = [];
  const cache = {};
  let bytes = 0;
  const reads = ({ key }) => [from, to, undefined].map((revision) => ({ get: { ...key, revision } }));
  for await (const [row, results] of inBatches(named, reads, { reads: true, signal })) {
    const [old, then, now] = results.map((result) => result.get.items[0]);
    const isExpired = await hasExpiredLease(old, cache, signal);
    if (isSame(old, then, isExpired)) continue;

    bytes += valueOf(old).length + valueOf(then).length;
    if (bytes > MAX_BYTES) break;
    const state = skipReason({ old, then, now, isExpired }, from, params);
    rows.push({ ...row, old, then, isExpired, state });
  }

  // A key that was put and deleted again since `to` looks unchanged, but must be skipped too.
  const undoable = rows.filter(({ state }) => !state);
  const { deleted } = await deletedSince(undoable, prefix, to, newest + 1, signal);
  for (const row of rows) if (deleted.has(row.name)) row.state = 'later';
  return { rows, isComplete: isComplete && bytes <= MAX_BYTES };
}

// Returns whether the user can see a key with the prefix.
async function hasKeys(prefix, signal) {
  const { data, error } = await get(`/v1/kv?prefix=${prefix}&limit=1&keys_only=true`, { signal });
  if (error && error.code !== 'permission_denied') throw error;
  return Boolean(data?.items?.length);
}

// Returns the prefix of Kubernetes' keys, or '' if no row has it. Each of them needs a revision of its own, because
// informers can miss all but one object of a revision.
async function kubernetesPrefix(rows, signal) {
  const occurs = (prefix) => rows.some(({ name }) => decodeKey(name).startsWith(prefix));
  // Any prefix of kube-apiserver starts with a slash.
  if (rows.length < 2 || !occurs('/')) return '';

  if ((await hasKeys(KUBERNETES_COMPACTION_KEY, signal)) && !(await hasKeys(KUBERNETES_REGISTRY, signal))) return '/';
  return occurs(KUBERNETES_REGISTRY) ? KUBERNETES_REGISTRY : '';
}

// Returns `{ user, prefix, checked, includesExpired, isOnePerRevision, splitPrefix, rows }`, with the rows in write
// order. `checked` is the revision up to which deletions are known.
const planOf = ({ prefix, unleased }, checked, rows, splitPrefix) => ({
  user: session.user,
  prefix,
  checked,
  includesExpired: unleased,
  isOnePerRevision: Boolean(splitPrefix),
  splitPrefix,
  rows: rows
    .map(({ name, key, old, then, isExpired }) => ({
      name,
      key,
      old,
      isExpired,
      then: then && { mod_revision: then.mod_revision },
    }))
    .sort((one, other) => queuePosition(one) - queuePosition(other)),
});

// Stores a plan, or removes it if it has no rows. Returns whether that succeeded.
function storePlan(plan) {
  const text = plan?.rows.length ? JSON.stringify(plan) : '';
  saveSetting('undo', text, 'sessionStorage');
  return loadSetting('undo', 'sessionStorage') === text;
}

function storedPlan() {
  const plan = JSON.parse(loadSetting('undo', 'sessionStorage') || 'null');
  return plan && (plan.user || '') === (session.user || '') ? plan : null;
}

// Returns a transaction that reverts a row's key to `old`, if it is still at the revision of `then`.
function guardedRevert({ key, old, then, isExpired }) {
  // A lease ID may not fit into a double.
  const lease = old?.lease && !isExpired ? (JSON.rawJSON?.(old.lease) ?? old.lease) : undefined;
  const revert = old ? { put: { ...key, value: old.value, value_base64: old.value_base64, lease } } : { delete: key };
  const guard = { ...key, target: 'mod_revision', relation: '=', number: then?.mod_revision ?? 0 };
  return { txn: { compare: [guard], then: [revert] } };
}

// Reverts the rows' keys in one transaction, each under its own guard. Returns the new revision and the rows that were
// written.
async function send(rows) {
  const guarded = rows.map(guardedRevert);
  const groups = [];
  while (guarded.length) groups.push({ txn: { then: guarded.splice(0, BATCH_SIZE) } });

  const { revision, results } = await unwrap(request('POST', '/v1/txn', { body: { then: groups } }));
  const outcomes = results.flatMap(({ txn }) => txn.results);
  return { revision, written: rows.filter((_, at) => outcomes[at].txn.succeeded) };
}

// Writes the first `length` rows of a plan, and returns how many were undone. The guards cannot detect a put followed
// by a delete, so the history is checked before the transaction, and again after it for the revisions in between.
async function writeBatch(plan, length) {
  // Drop the keys that a client has put and deleted since the last check.
  const { revision: now } = await latest();
  const { deleted, hasGap } = await deletedSince(plan.rows, plan.prefix, plan.checked, now + 1);
  const batch = plan.rows.slice(0, length).filter(({ name }) => !deleted.has(name));
  Object.assign(plan, { checked: now, rows: plan.rows.filter(({ name }) => !deleted.has(name)) });
  // The user decides whether to continue.
  if (hasGap) throw { message: t('undo.gap') };
  if (!batch.length) return 0;

  const { revision, written } = await send(batch);

  // A key that a client put and deleted between the check and the transaction is deleted again.
  const { deleted: late } = await deletedSince(written, plan.prefix, now, revision);
  const reverted = written.filter(({ name }) => late.has(name));
  if (reverted.length) await send(reverted.map(({ key }) => ({ key, then: { mod_revision: revision } })));

  // If no other write came in between, the next check can start after this transaction.
  plan.rows.splice(0, batch.length);
  if (written.length && revision === now + 1) plan.checked = revision;
  return written.length - reverted.length;
}

// Updates a plan for a lease that has expired since the preview. Returns whether any row had that lease.
function handleExpiredLease(plan, lease) {
  const affected = new Set(plan.rows.filter(({ old, isExpired }) => !isExpired && old?.lease && old.lease === lease));
  if (plan.includesExpired) {
    for (const row of affected) row.isExpired = true;
  } else {
    plan.rows = plan.rows.filter((row) => !affected.has(row));
  }
  return affected.size > 0;
}

let isWriting = false;
// An undo that spans several transactions needs this tab until the last one.
addEventListener('beforeunload', (event) => {
  if (isWriting) event.preventDefault();
});

// Executes a stored plan, and stores the remainder after each batch.
async function write(plan) {
  if (isWriting) return;
  isWriting = true;

  const { signal } = session;
  const all = plan.rows.length;
  let done = 0;
  let limit = MAX_KEYS;
  // A plan that an earlier release has stored has no prefix, and splits all keys.
  const isSplit = ({ name }) => plan.isOnePerRevision && decodeKey(name).startsWith(plan.splitPrefix ?? '');
  try {
    while (plan.rows.length) {
      // Recreate leased keys one at a time: lock waiters that shared a create revision would all be first in the queue.
      const single = plan.rows.findIndex((row) => queuePosition(row) || isSplit(row));
      const length = Math.min(limit, single < 0 ? plan.rows.length : single) || 1;
      try {
        done += await writeBatch(plan, length);
      } catch (error) {
        // Retry with a smaller batch, or without the expired lease. Any other error ends the undo.
        if (/too_(large|many)/.test(error.code) && length > 1) limit = length >> 1;
        else if (error.code !== 'lease_not_found' || !handleExpiredLease(plan, error.details?.lease)) throw error;
      } finally {
        // A change of user has removed the plan.
        if (!signal.aborted) storePlan(plan);
      }
    }
    toast([counted('undo.done', done), done < all && t('undo.left', { n: all - done })], 'ok');
  } catch (error) {
    toast(`${counted('undo.done', done)} ${explain(error)}`, 'bad');
  } finally {
    isWriting = false;
  }
}

const hasAuthor = ({ authors }) => [...authors].some((author) => author !== authorOf());

// Names the authors of the rows' changes, each with a key count. Returns '' if none is known.
function describeAuthors(rows) {
  const counts = new Map();
  for (const { authors } of rows) {
    for (const author of authors) counts.set(author, (counts.get(author) ?? 0) + 1);
  }

  const authors = [...counts]
    .sort((a, b) => b[1] - a[1])
    .map(([author, n]) => `${author} (${counted('undo.keys', n)})`)
    .join(', ');
  return rows.some(hasAuthor) ? t('undo.authors', { authors }) : '';
}

// Asks for confirmation, then reverts the keys. Returns whether anything may have changed.
async function undo(rows, plan, range) {
  const risks = { deletes: ({ old }) => !old, locks: isLeased, bare: ({ isExpired }) => isExpired };
  const warnings = Object.entries(risks).map(([name, applies]) => {
    const n = rows.filter(applies).length;
    return n > 0 && t(`undo.${name}`, { n });
  });
  const detail = [
    t('undo.sure', range),
    warnings,
    plan.isOnePerRevision && t('undo.singly'),
    ' ',
    describeAuthors(rows),
  ];
  if (!(await confirmDialog(counted('undo.do', rows.length), detail, t('undo.verb')))) return false;

  // The tab holds one plan, so an unfinished one must not be overwritten. Nothing is written until the plan is stored.
  if (storedPlan()) return true;
  if (!storePlan(plan)) throw { message: t('undo.unsaved') };
  await write(plan);
  return true;
}

// Renders the panel that resumes or discards the stored plan.
function unfinished(plan, refresh) {
  const discard = async () => {
    if (!(await confirmDialog(t('undo.discard'), t('undo.forget'), t('undo.discard'), 'bad'))) return;
    storePlan(null);
    refresh();
  };
  const resume = () => write(storedPlan() ?? { rows: [] }).then(refresh);

  return panel(
    t('undo.unfinished'),
    h('p', h('strong', displayKey(plan.prefix) || t('all')), ' · ', counted('undo.rest', plan.rows.length)),
    h(
      'p.actions',
      button(t('undo.resume'), { class: 'main', onclick: resume }),
      button(t('undo.discard'), { onclick: discard }),
    ),
  );
}

function changeBadge(old, then) {
  if (!then) return badge('delete', t('deleted'));
  return old ? badge('pen', t('changed')) : badge('plus', t('created'));
}

// Renders a changed key. Its diff is computed when the user expands it.
function differenceItem({ name, old, then, state, authors }) {
  const ontoggle = ({ target }) => {
    if (target.children.length > 1) return;
    const historyLink = h('a', { href: link('history', name) }, t('screen.history'));
    target.append(compare([historyLink, valueBytes(old)], ['', valueBytes(then)]));
  };

  const summary = h(
    'summary',
    changeBadge(old, then),
    h('span.name', displayKey(name)),
    hasAuthor({ authors }) && h('small', t('author.by', { author: [...authors].join(', ') })),
    state && h('small', t(`undo.${state}`)),
  );
  return h('li', h('details', { ontoggle }, summary));
}

// Renders the first rows of a comparison, and a button for more.
function differenceList(rows) {
  const list = h('ul.differences');
  const more = button(t('more'), { onclick: showMore });

  function showMore() {
    const shown = list.children.length;
    list.append(...rows.slice(shown, shown + 5 * PAGE_ROWS).map(differenceItem));
    more.hidden = list.children.length === rows.length;
  }

  showMore();
  return [list, more];
}

// Returns the options with which `kvorum undo` reverts the same changes.
function commandOptions(params, from, to) {
  const interval = to === from + 1 ? `--revision ${to}` : `--since ${from} --until ${to}`;
  const flags = Object.keys(OPTIONS)
    .filter((name) => params[name])
    .map((name) => OPTIONS[name]);
  return [interval, ...flags].join(' ');
}

// Explains why the console offers a command instead of the undo button.
function commandLabel(isComplete, fits) {
  if (!isComplete) return t('undo.run');
  if (!fits) return t('undo.large');
  if (!session.mayWrite) return t('undo.never');
  return [button(t('undo.on'), { onclick: () => updateSession('session', { writing: true }) }), t('undo.off')];
}

async function showComparison(box, params, signal, refresh) {
  // Resolve both points to revisions, and limit them to the history that exists.
  const { revision: newest, oldest_revision: oldest } = await latest(signal);
  const [wanted, until] = await Promise.all(
    [params.from, params.to || `${newest}`].map((text) => resolveRevision(text.trim(), signal)),
  );
  if (wanted > until) throw { message: t('undo.order') };
  const [from, to] = [wanted, until].map((revision) => Math.min(newest, Math.max(oldest, revision)));

  const [{ rows, isComplete }, first, last, ranges] = await Promise.all([
    differences(params, from, to, newest, signal),
    describeRevision(from, signal),
    describeRevision(to, signal),
    readableRanges(signal),
  ]);

  const pending = rows.filter(({ state }) => !state);
  // Disallow undo to a time before the history starts, which could delete the whole prefix.
  const isEarly = wanted < oldest;
  const plan = planOf(params, newest, pending, await kubernetesPrefix(pending, signal));
  const fits = new Blob([JSON.stringify(plan)]).size <= MAX_PLAN_BYTES;

  const onclick = () =>
    undo(pending, plan, { from: first, to: last }).then(
      (isDone) => {
        if (isDone) refresh();
      },
      (error) => toast(explain(error), 'bad'),
    );

  function actionView() {
    if (isEarly || storedPlan()) return null;
    if (isComplete && !pending.length) return null;
    if (session.writing && isComplete && fits) {
      return h('p', button(counted('undo.do', pending.length), { class: 'main', onclick }));
    }
    return undoCommand(commandLabel(isComplete, fits), params.prefix, commandOptions(params, from, to));
  }

  // The action changes when the user enables or disables editing.
  const action = h('div');
  const renderAction = () => update(action, actionView());
  const list = differenceList(rows);
  renderAction();
  sessionEvents.addEventListener('session', renderAction, { signal });

  box.replaceChildren(
    panel(
      t('undo.between', { from: first, to: last }),
      isEarly && h('p', badge('warn', t('undo.early', { start: first }))),
      !isComplete && h('p', badge('warn', t('undo.many'))),
      ranges && h('p', t('undo.part')),
      isComplete && !rows.length && h('p', t('undo.same')),
      pending.some(hasAuthor) && h('p', describeAuthors(pending)),
      action,
      list,
    ),
  );
}

function showErrors(box, signal, work) {
  return work.catch((error) => {
    if (!signal.aborted) box.replaceChildren(errorLine(explain(error)));
  });
}

// Renders the form that chooses what to compare. Submitting it puts the choice into the URL.
function comparisonForm(params, refresh) {
  const { prefix } = params;
  const go = ({ start, ...values }) => {
    // The displayed prefix may contain escapes, so an unedited one keeps its original bytes.
    const hash = compareLink(start === displayKey(prefix) ? prefix : nameOf(start), values);
    if (hash === location.hash) refresh();
    else location.assign(hash);
  };

  const checkbox = (name) =>
    h('label.exact', h('input', { type: 'checkbox', name, checked: params[name] }), ' ', t(`undo.${name}`));
  const fields = [
    field(t('prefix'), { name: 'start', value: displayKey(prefix), placeholder: t('all') }),
    field(t('undo.from'), { name: 'from', value: params.from || '10m ago', required: true }),
    field(t('undo.to'), { name: 'to', value: params.to, placeholder: t('undo.now') }),
    Object.keys(OPTIONS).map(checkbox),
  ];
  const examples = ['10m ago', '09:30', '2026-02-11 09:30'].map((one, at) => [at ? ', ' : ' ', h('code.whole', one)]);
  return h(
    'div.compare',
    panel(t('undo.title'), form(t('undo.compare'), go, fields, ''), h('small', t('undo.forms'), examples)),
  );
}

// Renders the comparison form, with the comparison in the URL below it, or else with recent deletions above it. `refresh`
// renders it again.
export function overview({ query, prefix = '' }, signal, refresh) {
  const params = { prefix, from: query.get('from') ?? '', to: query.get('to') ?? '' };
  for (const name in OPTIONS) params[name] = query.has(name);

  const box = h('div', h('p.panel', t('loading')));
  showErrors(box, signal, params.from ? showComparison(box, params, signal, refresh) : showDeletions(box, signal));

  const compareForm = comparisonForm(params, refresh);
  const plan = storedPlan();
  const panels = params.from ? [compareForm, box] : [h('div.deletions', box), compareForm];
  return plan ? [h('div.compare', unfinished(plan, refresh)), ...panels] : panels;
}
