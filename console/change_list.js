// The changes that the Live screen has received. Memory is bounded, so old changes are evicted, and counted.

import { displayKey, nameOf } from './api.js';

/**
 * @typedef {{ value?: string, value_base64?: string }} Item
 * @typedef {Item & { type: string, version?: number, mod_revision: number }} WatchEvent
 * @typedef {object} Change A change of a key or, without a name, a gap in the history.
 * @property {number} key identifies its row
 * @property {string} kind
 * @property {number} revision
 * @property {string} text
 * @property {string} searchText
 * @property {string} [name]
 * @property {number | null} [at]
 * @property {number | null} [bytes]
 */

// The capacity of the buffer, and of the list. Values are kept whole, so that the filter covers them.
const MAX_CHANGES = 2_000;
const MAX_CHARACTERS = 2 ** 25;
// In characters.
const PREVIEW_LENGTH = 160;

/**
 * Returns an item's value as text. Non-text bytes become dots.
 * @param {Item} item
 */
const valueText = ({ value = '', value_base64: base64 }) => (base64 ? atob(base64).replace(/[^ -~]+/g, '·') : value);

/** @param {Item} item */
function valueSize({ value, value_base64: base64 }) {
  if (base64) return Math.floor(base64.replace(/=+$/, '').length * 0.75);
  return value === undefined ? null : new TextEncoder().encode(value).length;
}

/**
 * Returns the start of an item's value.
 * @param {Item} item
 */
export function preview(item) {
  const whole = valueText(item);
  // Force a copy, because a string slice keeps the whole value in memory.
  const text = Array.from(whole.slice(0, 2 * PREVIEW_LENGTH))
    .slice(0, PREVIEW_LENGTH)
    .join('');
  return text + (whole.length > text.length ? '…' : '');
}

/**
 * Returns what a watch event or a version did to its key.
 * @param {{ type: string, version?: number }} change
 */
export function kindOf({ type, version }) {
  if (type === 'delete') return 'deleted';
  return version === 1 ? 'created' : 'changed';
}

// Counts changes against the capacity.
class Usage {
  changes = 0;
  characters = 0;

  get isFull() {
    return this.changes >= MAX_CHANGES || this.characters >= MAX_CHARACTERS;
  }

  /**
   * Counts a change, and returns whether there was room for it.
   * @param {Change} change
   */
  add({ searchText }) {
    const hasRoom = !this.isFull;
    this.changes += 1;
    this.characters += searchText.length;
    return hasRoom;
  }
}

export class ChangeList {
  /** @type {Change[]} Newest first. */
  listed = [];
  /** @type {Change[]} Received but not yet listed, newest last. */
  buffered = [];
  // The number of changes that have ever been listed.
  total = 0;
  // How many of them have been evicted, and between which revisions.
  evicted = { n: 0, from: Infinity, to: 0 };
  /** @type {number | null} The revision up to which the watch has delivered everything. */
  last = null;
  // When the watch first started.
  since = 0;

  #bufferUsage = new Usage();
  #serial = 0;

  get isBufferFull() {
    return this.#bufferUsage.isFull;
  }

  /** @param {Omit<Change, 'key'>} fields */
  #buffer(fields) {
    const change = { key: this.#serial++, ...fields };
    this.buffered.push(change);
    this.#bufferUsage.add(change);
  }

  /**
   * @param {WatchEvent} event
   * @param {number | null} at its time, if known
   */
  addEvent(event, at) {
    const name = nameOf(event);
    this.#buffer({
      kind: kindOf(event),
      revision: event.mod_revision,
      at,
      name,
      text: preview(event),
      bytes: valueSize(event),
      searchText: `${displayKey(name)}\n${valueText(event)}`.toLowerCase(),
    });
  }

  /**
   * @param {number} revision the last one that cannot be shown
   * @param {string} text the reason
   */
  addGap(revision, text) {
    this.#buffer({ kind: 'live.gap', revision, text, searchText: '' });
  }

  /**
   * Moves buffered changes into the list, and evicts the oldest. Changes that match the filter are evicted last.
   * @param {(change: Change) => boolean} matches
   */
  flush(matches) {
    const changes = [...this.buffered.toReversed(), ...this.listed];
    this.total += this.buffered.filter(({ name }) => name).length;
    this.buffered = [];
    this.#bufferUsage = new Usage();

    const recent = new Usage();
    const matching = new Usage();
    this.listed = [];
    for (const change of changes) {
      const isRecent = recent.add(change);
      const isRecentMatch = matches(change) && matching.add(change);
      // A gap stays, because the count of evicted changes cannot stand for it.
      if (isRecent || isRecentMatch || !change.name) this.listed.push(change);
      else this.#evict(change);
    }
  }

  /** @param {Change} change */
  #evict({ revision }) {
    const { n, from, to } = this.evicted;
    this.evicted = { n: n + 1, from: Math.min(from, revision), to: Math.max(to, revision) };
  }
}
