// Reads the history: pages of changes, and the plan of an undo, which the node computes as `kvorum undo` does.

import { decodeKey, encodeKey, get, nameOf, prefixEnd, request } from './api.js';

/**
 * @typedef {{ value?: string, value_base64?: string, lease?: number | string, mod_revision?: number }} Item
 * @typedef {{ start: string, end: string, kind?: string }} Range Binary strings. An empty end is unbounded.
 * @typedef {object} Change An element of `changes` in `/v1/undo-plan`.
 * @property {string} [key]
 * @property {string} [key_base64]
 * @property {Item} [before]
 * @property {Item} [after]
 * @property {string} [skipped]
 * @property {boolean} lease_expired
 * @property {boolean} changes_lease_holder
 * @property {boolean} one_per_revision
 * @property {number} [queue_position]
 * @property {{ type: string, name?: string }[]} authors
 * @property {boolean} unknown_authors
 */

// Limits on the keys and value bytes of a comparison. `kvorum undo` has none.
export const MAX_KEYS = 1_000;
const MAX_BYTES = 2 ** 25;
// Pages of changes read at a time.
const MAX_PAGES = 20;
// Keys per read transaction or per nested write transaction.
export const BATCH_SIZE = 40;

/**
 * Returns the data of a response, or throws its error.
 * @param {ReturnType<typeof get>} pending
 */
export async function unwrap(pending) {
  const { data, error } = await pending;
  if (error) throw error;
  return data;
}

/**
 * Returns `{ revision, oldest_revision }`.
 * @param {AbortSignal} signal
 */
export const latest = (signal) => unwrap(get('/v1/changes?before=1', { signal }));

/**
 * Yields pages of `/v1/changes` older than revision `before`, newest first.
 * @param {string} query
 * @param {number | null} before
 * @param {AbortSignal} signal
 */
export async function* pages(query, before, signal) {
  for (let page = 0; page < MAX_PAGES && before !== null; page += 1) {
    const data = await unwrap(get(`/v1/changes?${query}${before ? `&before=${before}` : ''}`, { signal }));
    before = data.next;
    yield data;
  }
}

/**
 * Yields the item that each of `gets` finds, if any. Halves the transactions if they exceed the cluster's limits.
 * @param {object[]} gets
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Item | undefined>}
 */
export async function* readItems(gets, signal) {
  let from = 0;
  let limit = BATCH_SIZE;
  while (from < gets.length) {
    const then = gets.slice(from, from + limit).map((one) => ({ get: one }));
    const { data, error } = await request('POST', '/v1/txn', { reads: true, signal, body: { then } });
    if (/too_(large|many)/.test(error?.code) && limit > 1) {
      limit >>= 1;
      continue;
    }
    if (error) throw error;

    for (const result of data.results) yield result.get.items[0];
    from += then.length;
  }
}

/**
 * Returns the parts of `ranges` that have `prefix`, in key order and without overlaps.
 * @param {Range[]} ranges
 * @param {string} prefix
 */
function within(ranges, prefix) {
  const parts = [];
  const last = prefixEnd(prefix);
  let first = prefix;
  for (const range of ranges.toSorted((one, other) => (one.start < other.start ? -1 : 1))) {
    const start = range.start > first ? range.start : first;
    const [end = ''] = [range.kind === 'key' ? `${range.start}\0` : range.end, last].filter(Boolean).sort();
    if (end && end <= start) continue;

    parts.push({ start, end });
    if (!end) break;
    first = end;
  }
  return parts;
}

/** @param {Item} [item] */
const sizeOf = (item) => (item?.value ?? item?.value_base64 ?? '').length;

/**
 * Returns the keys under `prefix` that differ between two revisions, and whether those are all.
 * @param {string} prefix
 * @param {Record<string, number | boolean>} parameters The revisions and options, as `/v1/undo-plan` names them.
 * @param {Range[] | null} readable What the user may read, unless that is all keys.
 * @param {AbortSignal} signal
 * @param {(name: string) => void} onProgress Receives the key at which the comparison continues.
 * @returns {Promise<{ changes: Change[], isComplete: boolean }>}
 */
export async function readPlan(prefix, parameters, readable, signal, onProgress) {
  const path = `/v1/undo-plan?prefix=${prefix}&${new URLSearchParams(parameters)}`;
  const changes = [];
  let bytes = 0;

  for (const { start, end } of readable ? within(readable, decodeKey(prefix)) : [{ start: '', end: '' }]) {
    let next = encodeKey(start);
    do {
      const page = await unwrap(get(`${path}&start=${next}&end=${encodeKey(end)}`, { signal }));
      for (const change of page.changes) {
        bytes += sizeOf(change.before) + sizeOf(change.after);
        if (changes.length === MAX_KEYS || bytes > MAX_BYTES) return { changes, isComplete: false };
        changes.push(change);
      }
      next = page.next && nameOf(page.next);
      if (next) onProgress(next);
    } while (next);
  }
  return { changes, isComplete: true };
}
