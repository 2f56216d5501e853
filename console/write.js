// Compare-and-swap writes of one key. Before a write differs from what the user has seen, the user is asked.

import { decodeKey, get, rangeOf } from './api.js';
import { badge, button, confirmDialog, dialog, h } from './dom.js';
import { addTexts, explain, t } from './i18n.js';
import { compare, keyRequest, readKey, sideTitle } from './value.js';

/**
 * @typedef {string | number | null | undefined} Lease
 * @typedef {{ revision: string | number, lease?: Lease }} Expected The revision is 0 for an absent key.
 * @typedef {{ lease: Lease, warning?: string }} LeaseChoice The lease to write with, and what the user must know.
 * @typedef {{ winner?: string, errorText?: string }} Outcome The winner is `yours`, `theirs`, or '' if undecided.
 */

addTexts('conflict.', {
  title: ['Another client has modified this key', '其他客户端已修改此键'],
  theirs: ['Their version', '对方的版本'],
  gone: ['They deleted the key', '对方已删除此键'],
  yours: ['Your version', '您的版本'],
  back: ['Continue editing', '继续编辑'],
  keep: ['Keep theirs', '保留对方的'],
  over: ['Overwrite theirs', '覆盖对方的'],
  leased: ['This key had a lease and may be a lock that was released. If you write it again, the client that owns the lease holds the lock again, or waits for it.', '该键曾带有租约，可能是已释放的锁。重新写入后，租约所属的客户端将再次持有或等待该锁。'],
  ended: ['The lease of this key has expired or was revoked. The key will be written without a lease and never expire; if it is a lock, no client can acquire it.', '该键的租约已过期或被撤销。写入后不带租约，永不过期；如果它是锁，任何客户端都无法再获取该锁。'],
  attached: ['The key now has lease {lease}. It keeps that lease, and expires with it.', '该键现在带有租约 {lease}。写入后保留该租约，并随其过期。'],
  detached: ['The key no longer has a lease, so it will never expire.', '该键已不带租约，将永不过期。'],
});
addTexts('exists.', {
  title: ['This key already exists', '该键已存在'],
  theirs: ['Existing value', '现有的值'],
  keep: ['Keep existing', '保留现有的值'],
  over: ['Overwrite existing', '覆盖现有的值'],
  unknown: ['This key may already exist', '该键可能已存在'],
  blind: ['You can write this key but not read it, so the console cannot check. Any existing value will be overwritten, and its lease removed.', '您可以写入但无权读取此键，因此控制台无法检查。现有的值将被覆盖，其租约将被移除。'],
  anyway: ['Write anyway', '仍然写入'],
});

/**
 * Chooses the lease with which to recreate a deleted key that had `lease`.
 * @param {Lease} lease
 * @returns {Promise<LeaseChoice>}
 */
async function leaseToRecreate(lease) {
  if (!lease) return { lease };
  const isExpired = (await get(`/v1/leases/${lease}`)).error?.code === 'lease_not_found';
  return isExpired ? { lease: null, warning: t('conflict.ended') } : { lease, warning: t('conflict.leased') };
}

/**
 * Chooses the lease with which to overwrite the `current` version.
 * @param {Expected} expected
 * @param {Expected} current
 * @returns {Promise<LeaseChoice>}
 */
export async function leaseToOverwrite(expected, { revision, lease }) {
  if (!revision) return leaseToRecreate(expected.lease);
  if (String(lease ?? '') === String(expected.lease ?? '')) return { lease };
  return { lease, warning: lease ? t('conflict.attached', { lease }) : t('conflict.detached') };
}

/**
 * Asks the user which of two values to keep, and returns the winner.
 * @param {'conflict' | 'exists'} kind
 * @param {Uint8Array | null} theirs
 * @param {Uint8Array} yours
 * @param {string} [warning]
 * @returns {Promise<string>}
 */
function resolveConflict(kind, theirs, yours, warning) {
  const choiceButton = (label, choice, style) => button(t(label), { class: style, onclick: () => node.close(choice) });
  const theirTitle = sideTitle(t(theirs ? `${kind}.theirs` : 'conflict.gone'));
  const node = dialog(
    t(`${kind}.title`),
    warning && h('p', badge('warn', warning)),
    compare([theirTitle, theirs], [sideTitle(t('conflict.yours')), yours]),
    h(
      'div.actions',
      choiceButton('conflict.back', ''),
      choiceButton(`${kind}.keep`, 'theirs', 'main'),
      choiceButton(`${kind}.over`, 'yours', 'bad'),
    ),
  );
  return node.closed;
}

/**
 * Returns whether one of the user's roles permits writing a key.
 * @param {string} name
 */
async function mayWrite(name) {
  const key = decodeKey(name);
  const { data } = await get('/v1/auth/policy');
  return Object.values(data?.roles ?? {})
    .flat()
    .filter(({ permission }) => permission !== 'read')
    .map(rangeOf)
    .some(({ kind, start, end }) => (kind === 'key' ? key === start : key >= start && (!end || key < end)));
}

/**
 * Writes a key without a condition, after a confirmation.
 * @param {string} name
 * @param {Uint8Array} bytes
 * @returns {Promise<Outcome>}
 */
async function putBlindly(name, bytes) {
  if (!(await confirmDialog(t('exists.unknown'), t('exists.blind'), t('exists.anyway'), 'bad'))) return { winner: '' };
  const { error } = await keyRequest('PUT', 'kv', name, '', { body: bytes });
  return error ? { errorText: explain(error) } : { winner: 'yours' };
}

/**
 * Writes a value if the key is still at the expected revision, or else lets the user resolve the conflict.
 * @param {string} name
 * @param {Uint8Array} bytes
 * @param {Expected} expected
 * @returns {Promise<Outcome>}
 */
export async function put(name, bytes, expected) {
  for (let { revision, lease } = expected; ;) {
    // A put without the lease would detach the key from it.
    const { ok, error } = await keyRequest('PUT', 'kv', name, lease ? `lease=${lease}` : '', {
      body: bytes,
      headers: revision ? { 'If-Match': `"${revision}"` } : { 'If-None-Match': '*' },
    });
    if (ok) return { winner: 'yours' };

    // A condition needs read permission.
    const isDeniedCreation = error.code === 'permission_denied' && !revision && !lease;
    if (isDeniedCreation && (await mayWrite(name))) return putBlindly(name, bytes);
    if (!['condition_failed', 'lease_not_found'].includes(error.code)) return { errorText: explain(error) };

    const current = await readKey(name);
    if (current.error) return { errorText: explain(current.error) };
    const choice = await leaseToOverwrite(expected, current);

    // There is nothing to resolve if the key already is as intended, as after a lost response.
    const isEqual = current.bytes?.length === bytes.length && bytes.every((byte, at) => byte === current.bytes[at]);
    if (revision && isEqual && !choice.warning) return { winner: 'yours' };

    const kind = !revision && current.bytes ? 'exists' : 'conflict';
    const winner = await resolveConflict(kind, current.bytes, bytes, choice.warning);
    if (winner !== 'yours') return { winner };

    // Overwrite only the version that the user has just seen.
    revision = current.revision;
    lease = choice.lease;
  }
}
