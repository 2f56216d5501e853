// Reads the leases for the Leases screen, and finds the locks and elections among their keys.
//
// The listing has the TTL and the first key of each lease. The other keys take a request per lease, so they are read a
// share at a time, and `unread` returns the leases that a search does not cover yet.

import { decodeKey, displayKey, get, nameOf, request } from './api.js';
import { preview } from './change_list.js';

/**
 * @typedef {{ key?: string, key_base64?: string }} Key
 * @typedef {{ id: number | string, ttl?: number, granted_ttl?: number, first_key?: Key }} Listed
 * @typedef {{ code: string, message: string }} ApiError
 * @typedef {object} Lease
 * @property {string} id
 * @property {number} [expiresAt]
 * @property {number} [grantedTtl]
 * @property {string[] | null} names its keys, or null if the user may not read them
 * @property {string[]} locks the prefixes of the locks that it holds or waits for
 * @property {number} readAt the revision at which `names` was complete, or 0
 * @property {string} searchText
 * @typedef {{ name: string, lease?: number | string, revision: number, label: string }} Contender
 * @typedef {{ n: number, contenders: Contender[] }} Lock
 */

// Leases listed at first, and added by each `extend`.
const LISTED_LEASES = 10_000;
// Leases whose keys are read at once. More would delay the user's own requests.
const CONCURRENT_READS = 10;
// Locks read per request.
const BATCH_SIZE = 50;
// Waiters read per lock.
const MAX_WAITERS = 5;

/** @param {number | string} id */
export const hexOf = (id) => BigInt(id).toString(16);

/**
 * Returns the name of the lock with this prefix, for display.
 * @param {string} prefix
 */
export const lockName = (prefix) => displayKey(prefix).slice(0, -1);

/**
 * Returns the fields of a lease that follow from its keys. A lock key is `NAME/` and the lease ID in hex.
 * @param {string} id
 * @param {string[] | null} names
 * @param {number} readAt
 */
function keyFields(id, names, readAt) {
  const hex = hexOf(id);
  const known = names ?? [];
  return {
    names,
    readAt,
    locks: known.filter((name) => name.endsWith(`%2F${hex}`)).map((name) => name.slice(0, -hex.length)),
    searchText: [id, `0x${hex}`, ...known.map(displayKey)].join('\n').toLowerCase(),
  };
}

/** @param {Listed} lease */
const ttlFields = ({ ttl, granted_ttl: grantedTtl }) =>
  ttl === undefined ? {} : { grantedTtl, expiresAt: Date.now() + 1e3 * ttl };

/**
 * @param {Key & { lease?: number | string, create_revision: number }} item
 * @returns {Contender}
 */
const contenderOf = (item) => ({
  name: nameOf(item),
  lease: item.lease,
  revision: item.create_revision,
  label: preview(item),
});

/**
 * @template T
 * @param {T[]} items
 * @param {number} length
 */
function* batchesOf(items, length) {
  for (let from = 0; from < items.length; from += length) yield items.slice(from, from + length);
}

export class LeaseList {
  /** @type {Map<string, Lease>} In order of discovery, so that rows do not move while the user reads them. */
  leases = new Map();
  /** @type {Map<string, Lock>} By prefix. */
  locks = new Map();
  // The revision of the last listing, or 0 before the first.
  revision = 0;
  // Whether the listing omits leases because the user may not read their keys, or because there are too many.
  isRestricted = false;
  isCut = false;

  #limit = LISTED_LEASES;
  #signal;
  // The nodes run 0.1.0, and list only the IDs.
  #lacksDetails = false;

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.#signal = signal;
  }

  // Makes the next listing longer.
  extend() {
    this.#limit += LISTED_LEASES;
  }

  /** @param {string} after */
  async #page(after) {
    const options = { signal: this.#signal };
    const page = await get(`/v1/lease-details${after && `?after=${after}`}`, options);
    this.#lacksDetails = page.error?.code === 'older';
    if (!this.#lacksDetails) return page;

    const { data, error } = await get('/v1/leases', options);
    return { error, data: data && { ...data, leases: data.leases.map((/** @type {number} */ id) => ({ id })) } };
  }

  /**
   * Lists the leases again. After an error, the last listing stays.
   * @param {string} text the search text; if it is the ID of a lease that the listing omits, that lease is added
   * @returns {Promise<ApiError | undefined>}
   */
  async list(text) {
    /** @type {Map<string, Listed>} */
    const found = new Map();
    const pages = [];
    let after = '';
    do {
      const { data, error } = await this.#page(after);
      if (error) return error;
      pages.push(data);
      for (const lease of data.leases) found.set(String(lease.id), lease);
      after = String(data.next ?? '');
    } while (after && found.size < this.#limit);

    this.revision = pages[0].revision;
    this.isRestricted = pages.some(({ incomplete }) => incomplete);
    this.isCut = after !== '';

    const mayBeOmitted = (this.isRestricted || this.isCut) && /^-?\d+$/.test(text) && !found.has(text);
    if (mayBeOmitted) await this.read(text);
    for (const id of this.leases.keys()) {
      if (!found.has(id) && !(mayBeOmitted && id === text)) this.leases.delete(id);
    }
    for (const [id, lease] of found) this.#update(id, lease);
  }

  /**
   * @param {string} id
   * @param {Listed} listed
   */
  #update(id, listed) {
    const first = listed.first_key && nameOf(listed.first_key);
    const old = this.leases.get(id);

    // The keys that were read earlier stay until they are read again, unless the listing contradicts them.
    let keys = old;
    if (this.#lacksDetails) keys ??= keyFields(id, [], 0);
    else if (!first) keys = keyFields(id, [], this.revision);
    else if (old?.names?.[0] !== first) keys = keyFields(id, [first], 0);
    this.leases.set(id, { ...keys, id, ...ttlFields(listed) });
  }

  /**
   * Reads the TTL and all keys of a lease, or forgets it if it has ended.
   * @param {string} id
   * @returns {Promise<ApiError | undefined>}
   */
  async read(id) {
    // A user who may not read the lease's keys may still see its TTL.
    const path = `/v1/leases/${id}`;
    let { data, error } = await get(`${path}?keys=true`, { signal: this.#signal });
    if (error?.code === 'permission_denied') ({ data, error } = await get(path, { signal: this.#signal }));
    if (error?.code === 'lease_not_found') return void this.leases.delete(id);
    if (error) return error;

    this.leases.set(id, { id, ...ttlFields(data), ...keyFields(id, data.keys?.map(nameOf) ?? null, data.revision) });
  }

  /**
   * Returns the leases whose keys have not been read since `revision`, the most outdated first.
   * @param {number} revision
   */
  unread(revision) {
    const leases = [...this.leases.values()].filter(({ readAt }) => readAt < revision);
    return leases.sort((one, other) => one.readAt - other.readAt);
  }

  /**
   * Reads those of `leases` about which the last listing leaves a doubt.
   * @param {Lease[]} leases
   * @returns {Promise<ApiError | undefined>}
   */
  async readOutdated(leases) {
    // A key can join or leave a lease only in a new revision.
    const outdated = leases.filter(({ readAt }) => this.#lacksDetails || readAt < this.revision);
    for (const batch of batchesOf([...new Set(outdated)], CONCURRENT_READS)) {
      const error = (await Promise.all(batch.map(({ id }) => this.read(id)))).find(Boolean);
      if (error) return error;
    }
  }

  /**
   * Returns the holder (the key created first) and the waiters of each of these locks.
   * @param {string[]} prefixes
   * @returns {Promise<{ locks: Map<string, Lock>, error?: ApiError }>}
   */
  async #fetchLocks(prefixes) {
    const locks = new Map();
    for (const batch of batchesOf(prefixes, BATCH_SIZE)) {
      const then = batch.map((prefix) => ({
        get: { prefix_base64: btoa(decodeKey(prefix)), sort_by: 'create_revision', limit: MAX_WAITERS + 1 },
      }));
      const { data, error } = await request('POST', '/v1/txn', { signal: this.#signal, reads: true, body: { then } });
      if (error) return { locks, error };

      for (const [at, { get: { items, count: n } }] of data.results.entries()) {
        locks.set(batch[at], { n, contenders: items.map(contenderOf) });
      }
    }
    return { locks };
  }

  /**
   * Replaces `locks` with these locks.
   * @param {string[]} prefixes
   */
  async readLocks(prefixes) {
    const { locks, error } = await this.#fetchLocks(prefixes);
    if (!error) this.locks = locks;
    return error;
  }

  /**
   * Returns the prefixes of the locks that a lease holds now, as far as they can be read.
   * @param {Lease} lease
   */
  async heldLocks({ id, locks: prefixes }) {
    const { locks } = await this.#fetchLocks(prefixes);
    return prefixes.filter((prefix) => String(locks.get(prefix)?.contenders[0]?.lease) === id);
  }
}
