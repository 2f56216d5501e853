// Writes a confirmed undo. Each write has a guard, so that a key that another client has written since stays as it is.
//
// The tab stores the plan until the last write. A failed write or a reload, followed by a compaction, therefore cannot
// leave the undo permanently half done.

import { nameOf, request, session, sleep } from './api.js';
import { addTexts, loadSetting, saveSetting, t } from './i18n.js';
import { BATCH_SIZE, MAX_KEYS, latest, pages, readItems, unwrap } from './undo_plan.js';
import { keyRequest } from './value.js';

/**
 * @typedef {import('./undo_plan.js').Item} Item
 *
 * @typedef {object} Row
 * @property {string} name
 * @property {{ key?: string, key_base64?: string }} key
 * @property {Item} [old] What to restore.
 * @property {Item} [then] What the key must still be.
 * @property {boolean} [isExpired] Whether to restore it without its lease.
 * @property {boolean} [isAlone] Whether it needs a revision of its own.
 * @property {boolean} [isUncertain] Whether it was sent, and the outcome is unknown.
 *
 * @typedef {object} Plan
 * @property {string} user
 * @property {string} prefix
 * @property {number} checked The revision up to which deletions are known.
 * @property {boolean} includesExpired
 * @property {boolean} isOnePerRevision
 * @property {Row[]} rows In write order.
 */

// A plan of this size fits into one transaction and into the tab's storage.
const MAX_PLAN_BYTES = 3 * 2 ** 20;
// After these errors, a write may have been executed.
const UNKNOWN_OUTCOMES = ['lost', 'outcome_unknown', 'response_unavailable', 'internal'];
// How often a batch is repeated after those, and the interval in milliseconds.
const MAX_RETRIES = 3;
const RETRY_INTERVAL = 1_000;

addTexts('undo.', {
  gap: ['The history has been compacted, so it is unknown whether some of these keys were since written and deleted again.', '历史已被压缩，无法判断其中某些键此后是否被写入后又删除。'],
});

/**
 * Returns the plan that reverts `changes`, which were computed at revision `checked`.
 * @param {import('./undo_plan.js').Change[]} changes
 * @param {{ prefix: string, checked: number, includesExpired: boolean }} scope
 * @returns {Plan}
 */
export function planOf(changes, scope) {
  const ordered = changes.toSorted((one, other) => (one.queue_position ?? 0) - (other.queue_position ?? 0));
  const rows = ordered.map(({ key, key_base64, before, after, ...change }) => ({
    name: nameOf({ key, key_base64 }),
    key: { key, key_base64 },
    old: before && { value: before.value, value_base64: before.value_base64, lease: before.lease },
    then: after && { mod_revision: after.mod_revision },
    isExpired: change.lease_expired,
    isAlone: change.one_per_revision || 'queue_position' in change,
  }));

  const isOnePerRevision = changes.length > 1 && changes.some((change) => change.one_per_revision);
  return { user: session.user, ...scope, isOnePerRevision, rows };
}

/** @param {Plan} plan */
export const fits = (plan) => new Blob([JSON.stringify(plan)]).size <= MAX_PLAN_BYTES;

/**
 * Stores a plan, or removes it if it has no rows. Returns whether that succeeded.
 * @param {Plan | null} plan
 */
export function storePlan(plan) {
  const text = plan?.rows.length ? JSON.stringify(plan) : '';
  saveSetting('undo', text, 'sessionStorage');
  return loadSetting('undo', 'sessionStorage') === text;
}

/** @returns {Plan | null} */
export function storedPlan() {
  const plan = JSON.parse(loadSetting('undo', 'sessionStorage') || 'null');
  return plan && (plan.user || '') === (session.user || '') ? plan : null;
}

/**
 * Returns the names of the rows that a client put and then deleted between revisions `after` and `before` (exclusive),
 * and whether a compaction may hide some. Such a key is absent at both ends, so only the history shows it.
 * @param {Row[]} rows
 * @param {string} prefix
 * @param {number} after
 * @param {number} before
 * @param {AbortSignal} signal
 */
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

/**
 * Returns a transaction that reverts a row's key to `old`, if it is still at the revision of `then`.
 * @param {Row} row
 */
function guardedRevert({ key, old, then, isExpired }) {
  // A lease ID may not fit into a double.
  const lease = old?.lease && !isExpired ? (JSON.rawJSON?.(old.lease) ?? old.lease) : undefined;
  const revert = old ? { put: { ...key, value: old.value, value_base64: old.value_base64, lease } } : { delete: key };
  const guard = { ...key, target: 'mod_revision', relation: '=', number: then?.mod_revision ?? 0 };
  return { txn: { compare: [guard], then: [revert] } };
}

/**
 * Reverts the rows' keys in one transaction, each under its own guard. Returns the new revision and the rows that were
 * written.
 * @param {Row[]} rows
 * @param {AbortSignal} signal
 */
async function send(rows, signal) {
  const guarded = rows.map(guardedRevert);
  const groups = [];
  while (guarded.length) groups.push({ txn: { then: guarded.splice(0, BATCH_SIZE) } });

  const { revision, results } = await unwrap(request('POST', '/v1/txn', { body: { then: groups }, signal }));
  const outcomes = results.flatMap(({ txn }) => txn.results);
  return { revision, written: rows.filter((_, at) => outcomes[at].txn.succeeded) };
}

/**
 * Returns how many of the rows' keys have their old value.
 * @param {Row[]} rows
 * @param {AbortSignal} signal
 */
async function countRestored(rows, signal) {
  let restored = 0;
  let at = 0;
  for await (const item of readItems(rows.map(({ key }) => key), signal)) {
    const { old } = rows[at++];
    if (item?.value === old?.value && item?.value_base64 === old?.value_base64) restored += 1;
  }
  return restored;
}

/**
 * Writes the first `length` rows of a plan, and returns how many were undone. The guards cannot detect a put followed
 * by a delete, so the history is checked before the transaction, and again after it for the revisions in between.
 * @param {Plan} plan
 * @param {number} length
 * @param {AbortSignal} signal
 */
async function writeBatch(plan, length, signal) {
  // Drop the keys that a client has put and deleted since the last check.
  const { revision: now } = await latest(signal);
  const { deleted, hasGap } = await deletedSince(plan.rows, plan.prefix, plan.checked, now + 1, signal);
  const batch = plan.rows.slice(0, length).filter(({ name }) => !deleted.has(name));
  Object.assign(plan, { checked: now, rows: plan.rows.filter(({ name }) => !deleted.has(name)) });
  // The user decides whether to continue.
  if (hasGap) throw { message: t('undo.gap') };
  if (!batch.length) return 0;

  // Mark the rows before they are sent, because a reload loses the response too.
  const repeated = new Set(batch.filter(({ isUncertain }) => isUncertain));
  for (const row of batch) row.isUncertain = true;
  signal.throwIfAborted();
  storePlan(plan);
  const { revision, written } = await send(batch, signal).catch((error) => {
    if (!UNKNOWN_OUTCOMES.includes(error.code)) for (const row of batch) row.isUncertain = repeated.has(row);
    throw error;
  });

  // A key that a client put and deleted between the check and the transaction is deleted again.
  const { deleted: late } = await deletedSince(written, plan.prefix, now, revision, signal);
  const reverted = written.filter(({ name }) => late.has(name));
  if (reverted.length) await send(reverted.map(({ key }) => ({ key, then: { mod_revision: revision } })), signal);

  // A guard also fails if this undo has written the key before, in an attempt whose response was lost.
  const earlier = await countRestored([...repeated].filter((row) => !written.includes(row)), signal);

  // If no other write came in between, the next check can start after this transaction.
  plan.rows.splice(0, batch.length);
  if (written.length && revision === now + 1) plan.checked = revision;
  return written.length - reverted.length + earlier;
}

/**
 * Updates a plan for a lease that has expired since the preview. Returns whether any row had that lease.
 * @param {Plan} plan
 * @param {Item['lease']} lease
 */
function handleExpiredLease(plan, lease) {
  const affected = new Set(plan.rows.filter(({ old, isExpired }) => !isExpired && old?.lease && old.lease === lease));
  if (plan.includesExpired) {
    for (const row of affected) row.isExpired = true;
  } else {
    plan.rows = plan.rows.filter((row) => !affected.has(row));
  }
  return affected.size > 0;
}

let writers = 0;
// An undo that spans several transactions needs this tab until the last one.
addEventListener('beforeunload', (event) => {
  if (writers) event.preventDefault();
});

export const isWriting = () => writers > 0;

/**
 * Executes a stored plan, and stores the remainder after each batch. Returns the numbers of keys that were undone and
 * skipped, and the error that has interrupted it, if any.
 * @param {Plan} plan
 * @returns {Promise<{ done: number, skipped: number, error?: { code?: string, message: string } }>}
 */
export async function write(plan) {
  // The undo outlasts its screen, but not its user.
  const { signal } = session;
  const all = plan.rows.length;
  let done = 0;
  let limit = MAX_KEYS;
  let retries = 0;
  let error;

  // A plan that an earlier release has stored does not mark its rows.
  const isAlone = (row) => row.isAlone ?? (plan.isOnePerRevision || row.old?.lease);

  writers += 1;
  while (plan.rows.length && !error) {
    const single = plan.rows.findIndex(isAlone);
    const length = Math.min(limit, single < 0 ? plan.rows.length : single) || 1;
    try {
      done += await writeBatch(plan, length, signal);
      retries = 0;
    } catch (failure) {
      // Retry with a smaller batch, to learn the outcome, or without the expired lease. Any other error ends the undo.
      if (/too_(large|many)/.test(failure.code) && length > 1) limit = length >> 1;
      else if (UNKNOWN_OUTCOMES.includes(failure.code) && retries++ < MAX_RETRIES) await sleep(RETRY_INTERVAL);
      else if (failure.code !== 'lease_not_found' || !handleExpiredLease(plan, failure.details?.lease)) error = failure;
    }
    if (!signal.aborted) storePlan(plan);
  }
  writers -= 1;

  return { done, skipped: all - done - plan.rows.length, error };
}
