// HTTP client for the cluster, with this tab's credentials. Errors are returned, never thrown.

import { t } from './i18n.js';
import { isDown, originsToTry, recordMembers, send } from './nodes.js';
import {
  changeUser, expireLogin, isPassword, isToken, recordRead, session, sessionEvents, setLogin, updateSession,
} from './session.js';

export { liveOrigins } from './nodes.js';
export { session, sessionEvents, updateSession };

// Times are in milliseconds.
// A healthy watch stream sends a heartbeat every 15 seconds.
const IDLE_TIMEOUT = 40_000;
// Logins queue when many clients log in at once.
const LOGIN_TIMEOUT = 90_000;
// The interval at which to check for a quorum while there is none.
const QUORUM_INTERVAL = 3_000;
// How long to wait for a node that can check the token, before asking for the password. An election or a restarted
// node's catch-up usually takes less.
const TOKEN_CHECK_TIMEOUT = 10_000;
// How long a password renews outdated JWTs. Each step of a form that changes users or roles outdates the last one.
const RENEWAL_PERIOD = 60_000;
// Reads that a node can serve locally without a quorum.
const LOCAL_READS = /^\/v1\/(kv|txn|history|changes|undo-plan|usage|leases|lease-details|auth)\b/;
// The cluster caches these errors under the idempotency key, so they also apply to a lost attempt.
const CACHED_ERRORS = [
  'condition_failed',
  'lease_not_found',
  'key_not_found',
  'compacted',
  'future_revision',
  'response_unavailable',
];
// etcd's API reports these with status 400, although a login resolves them.
const ETCD_LOGIN_ERRORS = new Map([
  ['revision of auth store is old', 'old_auth_revision'],
  ['user name is empty', 'unauthenticated'],
]);

// The token that a logout must end. It stays valid while a password stands in for it during an outage.
let issuedToken = session.token;
// Repeats the last login, during RENEWAL_PERIOD.
let renewLogin = null;

// Returns the user that a JWT names, or '' for any other token.
function userOf(token) {
  try {
    const claims = Uint8Array.fromBase64(token.split('.')[1], { alphabet: 'base64url' });
    return `${JSON.parse(new TextDecoder().decode(claims)).username ?? ''}`;
  } catch {
    return '';
  }
}

// Checks a token or the cluster secret, and returns `{ token }` or `{ error }`.
async function checkToken(token) {
  if (!isToken(token)) return localError('wrong_token');

  const { status, error } = await get('/v1/status', { headers: { Authorization: `Bearer ${token}` }, quiet: true });
  return status === 401 ? localError('wrong_token') : { token, error };
}

// Exchanges a password for a token, and returns `{ token }` or `{ error }`.
async function obtainToken(name, password) {
  const options = { reads: true, quiet: true, timeout: LOGIN_TIMEOUT };
  const body = { name, password };
  const { ok, status, data, error } = await request('POST', '/v3/auth/authenticate', { ...options, body });
  if (ok) return { token: data.token };
  if (status !== 503) return error.code === '3' ? localError('wrong_password') : { error };

  // Issuing a token needs a quorum, but a node can check a password locally. Its copy may be stale, so a rejection is
  // not conclusive.
  const token = `Basic ${btoa(decodeKey(nameOf(`${name}:${password}`)))}`;
  const local = await get('/v1/status', { ...options, headers: { Authorization: token } });
  return local.status === 503 ? localError('unconfirmed') : { token, error: local.error };
}

// Logs in because of the error code `reason`. Without a name, `password` is the token. Returns the error, if any.
export async function logIn(name, password, reason) {
  const { token, error } = await (name ? obtainToken(name, password) : checkToken(password));
  if (error) return error;
  if (!isPassword(token)) issuedToken = token;

  // The screen and its pending requests continue only for the same user. The cluster secret is asked for only while
  // there are no users.
  const user = name || userOf(token);
  if ((user && user === session.user) || reason === 'invalid_cluster_secret') setLogin(user, token);
  else changeUser(user, token);

  if (name && reason === 'old_auth_revision') allowRenewal(name, password);
  return null;
}

function allowRenewal(name, password) {
  renewLogin = () => logIn(name, password);
  const forget = () => {
    renewLogin = null;
  };
  setTimeout(forget, RENEWAL_PERIOD);
  sessionEvents.addEventListener('user', forget, { once: true });
}

// Forgets the login at once, and then ends its token in the cluster. Returns `{ isEnded, expiresAt }`. The time, in
// milliseconds, is known only for a JWT, which cannot be ended.
export async function logOut() {
  const token = issuedToken;
  issuedToken = '';
  changeUser('', '');
  if (!token) return { isEnded: true };

  // Any node can end the token, so try the next one after every failure.
  const headers = { 'X-Requested-With': 'console', Authorization: `Bearer ${token}` };
  const statuses = new Set();
  for (const at of originsToTry(null, true)) {
    const { response, body } = await send('POST', '/v1/auth/logout', { at, headers }, true);
    statuses.add(response?.status);
    const data = response?.ok && decodeBody(body);
    if (data) return { isEnded: data.is_ended, expiresAt: data.expires_at && data.expires_at * 1_000 };
  }

  // Until an upgrade is finalized, a restarted node rejects a token that the others accept and cannot end.
  return { isEnded: statuses.has(401) && !statuses.has(409) && !statuses.has(404) };
}

const localError = (code) => ({
  ok: false,
  status: 0,
  data: null,
  error: { code, message: t(`error.${code}`), details: {} },
});

// Parses JSON. Integers that a double cannot hold, such as lease IDs, become strings.
function parseJson(text) {
  const exact = (_, value, context) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) && context ? context.source : value;
  return JSON.parse(text, /\d{16}/.test(text) ? exact : undefined);
}

// Switches to local reads until a node is ready.
async function useLocalReads() {
  if (session.isStale) return;
  updateSession('node', { isStale: true });
  do {
    await sleep(QUORUM_INTERVAL);
  } while (!(await get('/ready')).ok);
  updateSession('node', { isStale: false });
  updateSession('fresh');
}

async function renewOrPrompt(error) {
  const isRenewed = error.code === 'old_auth_revision' && renewLogin && !(await renewLogin());
  return isRenewed || session.promptLogin(error);
}

let loginPrompt = null;
// Asks the user to log in because of `error`, and returns whether to retry the request.
function askForLogin(error, isWrite) {
  // A dismissed login dialog reopens only for a write.
  if (session.declined && !isWrite) return false;

  // Concurrent requests share one dialog.
  loginPrompt ??= renewOrPrompt(error).finally(() => {
    loginPrompt = null;
  });
  return loginPrompt;
}

// Presents the login to the nodes, and returns the response. While none can check it, repeats that for a while.
async function checkLogin() {
  const deadline = Date.now() + (session.declined ? 0 : TOKEN_CHECK_TIMEOUT);
  for (;;) {
    const check = await get('/v1/status', { quiet: true });
    if (check.status !== 503 || Date.now() >= deadline) return check;
    await sleep(500);
  }
}

// Handles a request that failed with `status`, possibly for lack of a valid login, and returns whether to retry it.
// `first` is the node that was in use when the request was sent. Only a 401 discards the token.
async function recoverLogin(status, error, token, { at, first, isWrite, isRetry }) {
  const check = token && (await checkLogin());
  // The login has changed since the request was sent.
  if (session.token !== token) return true;
  if (!token) return askForLogin(error, isWrite);

  // The token may work again once there is a quorum, so keep it. Meanwhile, a node can check a password locally.
  if (check.status === 503) {
    useLocalReads();
    return askForLogin({ code: 'unchecked_token' }, isWrite);
  }

  if (check.ok) {
    // One node may reject what the others accept, as with an operator token or during an upgrade.
    if (at) return false;
    if (session.at !== first) return true;
    // The node has caught up since, or the 503 had another cause.
    if (status === 503) return !isRetry;
  } else if (check.status !== 401) {
    return false;
  }

  issuedToken = '';
  expireLogin();
  return askForLogin(error, isWrite);
}

// Converts a response's body to the form `as`. Returns null if it should be JSON and is not.
function decodeBody(body, as = 'json') {
  if (as === 'stream' || as === 'bytes') return body;

  const text = new TextDecoder().decode(body);
  try {
    return !text || as === 'text' ? text : parseJson(text);
  } catch {
    return null;
  }
}

// Returns `{ code, message, details }` for the body of a failed response.
function errorOf(data, status) {
  // etcd's API has a top-level message and a numeric code.
  const message = data?.message?.replace('etcdserver: ', '');
  const code = ETCD_LOGIN_ERRORS.get(message) ?? `${data?.code ?? status}`;
  const reported = data?.error?.code ? data.error : { code, message };
  return { details: {}, ...reported, message: reported.message ?? `HTTP ${status}` };
}

const withLocalConsistency = (path) => `${path}${path.includes('?') ? '&' : '?'}consistency=local`;

// Sends a request, and returns `{ ok, status, data, error, headers }`, with an error `{ code, message, details }` for
// `explain`. Options: `body` (bytes, or an object to send as JSON); `as` (`json`, `text`, `bytes` or `stream`); `reads`
// (true for a read-only POST); `headers`; `signal`; `timeout`; `at` (a specific node's origin); `quiet` (never prompt
// for a login). Key writes carry an idempotency key and a stamp (a token with which the cluster rejects
// retries that outlive the key), so they are safe to retry.
//
// A read with a `signal` belongs to the screen, which is marked as stale if the read fails.
export async function request(method, path, options = {}) {
  const { reads = method === 'GET', at } = options;
  if (!reads && !session.writing) return localError('read_only');

  // A request never continues as another user.
  const signal = AbortSignal.any([options.signal, session.signal].filter(Boolean));
  const result = await execute(method, path, { ...options, reads, signal });

  // Other errors, such as an absent key or a missing permission, are the current answer.
  const { status, error } = result;
  const hasFailed = error?.code === 'unreachable' || status >= 500 || [401, 408, 429].includes(status);
  if (reads && options.signal && !at && !signal.aborted) recordRead(path, hasFailed);
  return result;
}

// Sends a request, and repeats it while a new stamp, a local read or a login can help.
async function execute(method, path, options) {
  const { reads, as, quiet, signal, at } = options;
  const isKeyWrite = !reads && /^\/v1\/(kv\/|txn)/.test(path);
  // `randomUUID` is unavailable without TLS.
  const idempotency = isKeyWrite && { 'Idempotency-Key': crypto.getRandomValues(new Uint32Array(4)).join('-') };
  const headers = { 'X-Requested-With': 'console', ...idempotency, ...options.headers };
  const body = options.body?.constructor === Object ? JSON.stringify(options.body) : options.body;

  const allowsLocal = reads && LOCAL_READS.test(path);

  // Once an attempt of a write is lost it may still execute, so the write must keep its stamp.
  let stamp;
  let isAmbiguous = false;
  let wasStale = false;
  let isRetry = false;
  const onLost = () => {
    isAmbiguous = Boolean(idempotency);
  };

  for (;;) {
    if (idempotency && !isAmbiguous) {
      const issued = await get('/v1/stamp', { signal, at, quiet: true });
      if (['unreachable', 'canceled'].includes(issued.error?.code)) return issued;
      stamp = issued.data?.stamp && { 'X-Kvorum-Stamp': issued.data.stamp };
    }

    const first = session.at;
    const isLocal = allowsLocal && session.isStale;
    const target = isLocal ? withLocalConsistency(path) : path;
    const attempt = { ...options, headers: { ...headers, ...stamp }, body, onLost };
    const { response, body: received, token, origin, code } = await send(method, target, attempt, reads || stamp);
    if (!response) return localError(isAmbiguous && code !== 'canceled' ? 'lost' : code);

    const { ok, status } = response;
    const data = decodeBody(received, ok ? as : 'json');
    // For an error, the status suffices. A success is of no use without its body.
    if (ok && data === null) return localError(reads ? 'unreachable' : 'lost');
    if (ok) {
      if (path === '/v1/members') discoverNodes(data);
      return { ok, status, data, error: null, headers: response.headers, origin };
    }

    // Without a quorum, repeat the read from the node's local data.
    const error = errorOf(data, status);
    if (status === 503 && allowsLocal && !isLocal) {
      useLocalReads();
      continue;
    }

    // A local read and the member list need a quorum only to validate the token, as on a node that has restarted.
    const isUnchecked = status === 503 && token && (isLocal || path === '/v1/members');
    // A node that is closed to other hosts has no logins, and its message has the remedy.
    const isRejected = status === 401 || [...ETCD_LOGIN_ERRORS.values()].includes(error.code);
    const needsLogin = isUnchecked || (isRejected && error.code !== 'remote_access_denied');
    if (needsLogin && !quiet && (await recoverLogin(status, error, token, { at, first, isWrite: !reads, isRetry }))) {
      isRetry = true;
      continue;
    }

    // Any other error says nothing about the outcome of a lost attempt.
    if (isAmbiguous && !CACHED_ERRORS.includes(error.code)) return localError('lost');

    // No attempt has executed, so the write can be repeated once with a new stamp.
    if (error.code === 'stale_stamp' && !wasStale) {
      wasStale = true;
      continue;
    }
    return { ok, status, data: null, error, headers: response.headers };
  }
}

export const get = (path, options) => request('GET', path, options);

// Returns the data of the successful responses to a per-node query. Behind a load balancer, two may be from one node.
export const resultsByNode = (responses) =>
  [...new Map(responses.filter(({ ok }) => ok).map(({ data }) => [data.node_id, data])).values()];

export function quorumOf(members) {
  const voters = members.filter(({ role }) => role === 'voter');
  return { all: voters.length, up: voters.filter(({ status }) => status).length, need: (voters.length >> 1) + 1 };
}

// Records the cluster's identity and the failover targets.
async function discoverNodes({ leader_id: leader, members }) {
  const reported = (field) => members.map(({ status }) => status?.[field]).find(Boolean);
  const endpoints = members.map((member) => member.client_addr);
  updateSession('cluster', { cluster: { name: reported('cluster_name'), id: reported('cluster_id'), endpoints } });

  const { up, need } = quorumOf(members);
  if (leader === null && members.length && up < need) useLocalReads();

  // The failover targets are all members except the page's own node, so its ID is needed first.
  session.node ||= (await get('/v1/status', { at: session.home, quiet: true })).data?.node_id;
  if (!session.node) return;
  if (session.isStale) updateSession('node');
  await recordMembers(members);
}

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Runs `callback` now and then every `ms` while the tab is visible, until `signal` aborts.
export async function poll(ms, signal, callback) {
  while (!signal.aborted) {
    try {
      if (!document.hidden) await callback();
    } catch (error) {
      // One malformed response must not stop the polling.
      console.error(error);
    }
    await sleep(ms);
  }
}

const fieldsOf = (message) => Object.fromEntries(message.split('\n').map((line) => line.split(/: (.*)/s, 2)));

// Yields the fields of each server-sent message. Aborts `idle` if nothing arrives within IDLE_TIMEOUT.
async function* messagesOf(reader, idle) {
  let rest = '';
  for (;;) {
    const timer = setTimeout(() => idle.abort(), IDLE_TIMEOUT);
    const { done, value } = await reader.read().finally(() => clearTimeout(timer));
    if (done) return;

    rest += value;
    // A long message arrives in many chunks; avoid rescanning it for each.
    if (!value.includes('\n')) continue;
    const messages = rest.split('\n\n');
    rest = messages.pop();
    yield* messages.map(fieldsOf);
  }
}

// Yields the messages of `/v1/watch` as `{ event, id, data }`. After a disconnect, yields `lost` and resumes after the
// last message; if it cannot, ends with `error`. A paused consumer loses nothing.
export async function* watch(path, { signal }) {
  let last = '';
  while (!signal.aborted) {
    const idle = new AbortController();
    const options = {
      as: 'stream',
      signal: AbortSignal.any([signal, idle.signal]),
      headers: last && { 'Last-Event-ID': last },
    };
    const { ok, data: stream, error, origin } = await request('GET', path, options);

    if (ok) {
      // A node that hangs leaves its stream open, so leave as soon as another request finds it down.
      const leaveIfDown = () => isDown(origin) && idle.abort();
      sessionEvents.addEventListener('node', leaveIfDown);
      const reader = stream.pipeThrough(new TextDecoderStream()).getReader();
      try {
        for await (const { event, id, data } of messagesOf(reader, idle)) {
          if (!event) continue;
          last = id ?? last;
          yield { event, id, data: parseJson(data) };
          if (event === 'error') return;
        }
      } catch {
        // Connection lost.
      } finally {
        sessionEvents.removeEventListener('node', leaveIfDown);
        reader.cancel().catch(() => {});
      }
    } else if (!['unreachable', 'unavailable', 'overloaded', 'canceled'].includes(error.code)) {
      yield { event: 'error', data: { error } };
      return;
    }

    if (signal.aborted) return;
    yield { event: 'lost' };
    await sleep(1_000);
  }
}

// Keys are arbitrary bytes, held in two forms. A "name" is percent-encoded, as in paths and queries. A "key" is a
// binary string (one character per byte), which can be sliced, compared and sorted.

export const fromBase64 = (base64) => Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));

// Converts a name to a binary string.
export const decodeKey = (name) => name.replace(/%([\da-f]{2})/gi, (_, hex) => String.fromCharCode(`0x${hex}`));

// Converts a binary string to a name.
export const encodeKey = (key) =>
  key.replace(/[^\w.~-]/g, (char) => `%${char.charCodeAt().toString(16).padStart(2, '0').toUpperCase()}`);

// Returns the name for a text, or for a response item with `key` or `key_base64`.
export function nameOf(item) {
  const text = typeof item === 'string' ? item : item.key;
  return text === undefined ? encodeKey(atob(item.key_base64)) : encodeURIComponent(text);
}

// Returns the first key after all keys with this prefix, or '' if there is none.
export function prefixEnd(start) {
  const rest = start.replace(/\xff+$/, '');
  return rest && rest.slice(0, -1) + String.fromCharCode(rest.charCodeAt(rest.length - 1) + 1);
}

// Returns a permission's key range as `{ kind, start, end }`. The kind is `key`, `prefix`, `range`, `from` or `all`.
export function rangeOf({ key_base64: key, start_base64: first = '', end_base64: last = '' }) {
  const start = atob(key ?? first);
  const end = atob(last);
  if (key) return { kind: 'key', start, end };
  if (end) return { kind: end === prefixEnd(start) ? 'prefix' : 'range', start, end };
  return { kind: start > '\0' ? 'from' : 'all', start, end };
}

// Returns the ranges that the user may read, or null if the user may read all keys.
export async function readableRanges(signal) {
  const { data } = await get('/v1/auth/policy', { signal });
  if (!data || data.all) return null;

  const ranges = Object.values(data.roles)
    .flat()
    .filter(({ permission }) => permission !== 'write')
    .map(rangeOf);
  if (ranges.some(({ kind }) => kind === 'all')) return null;

  // Several roles may grant the same range.
  return [...new Map(ranges.map((one) => [JSON.stringify(one), one])).values()];
}

// Matches the escape of a byte or of a code point.
const ESCAPE = /(\\x[\da-fA-F]{2}|\\u\{(?:10|[\da-fA-F])?[\da-fA-F]{1,4}\})/g;

// Formats a name for display, with `\xff` for non-text bytes. Invisible and bidirectional control characters are
// escaped, and so is a backslash that would start an escape, so that one key cannot spoof another.
export function displayKey(name) {
  const escapeBackslashes = (text) => text.replace(ESCAPE, (escape) => `\\x5c${escape.slice(1)}`);
  let text;
  try {
    text = escapeBackslashes(decodeURIComponent(name));
  } catch {
    const escapeByte = (char) => `\\x${char.charCodeAt().toString(16).padStart(2, '0')}`;
    text = escapeBackslashes(decodeKey(name)).replace(/[^ -~]/g, escapeByte);
  }
  return text.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, (char) => `\\u{${char.codePointAt().toString(16)}}`);
}

// Returns the name for a text that the user has entered. It is the inverse of `displayKey`.
export function parseName(text) {
  const parsePart = (part, at) => {
    const isEscape = at % 2 === 1;
    if (isEscape && part[1] === 'x') return encodeKey(decodeKey(`%${part.slice(2)}`));
    return nameOf((isEscape ? String.fromCodePoint(`0x${part.slice(3, -1)}`) : part).toWellFormed());
  };
  return text.split(ESCAPE).map(parsePart).join('');
}
