// Decides whether a node is usable, and sends each request to one that is.
//
// A node is down if its response does not arrive in time, or if a proxy responds in its place. That is never final: a
// node that is down is only tried last, and any response from it ends that.

import { saveSetting } from './i18n.js';
import { TAB_STORAGE, isPassword, session, updateSession } from './session.js';

/**
 * @typedef {{ addr: string, status?: { http_addr: string } | null }} Member
 * @typedef {{ response: Response, body: Uint8Array | ReadableStream, token: string, origin: string }} Reply
 * @typedef {RequestInit & { at?: string, timeout?: number, as?: string, onLost?: () => void }} Options
 */

// Times are in milliseconds.
const REQUEST_TIMEOUT = 12_000;
const PROBE_TIMEOUT = 6_000;

/** @type {Set<string>} */
const down = new Set();

/** @param {string} origin */
export const isDown = (origin) => down.has(origin);

/**
 * Returns the nodes to try, in order. A request that is not safe to repeat goes to one node only.
 * @param {string | undefined} at
 * @param {boolean} isRetryable
 */
export function originsToTry(at, isRetryable) {
  if (at) return [at];
  if (!isRetryable) return [session.at];
  const all = new Set([session.at, session.home, ...session.others.map(({ origin }) => origin)]);
  return [...all].sort((one, other) => isDown(one) - isDown(other));
}

// Returns the origins of all reachable nodes, for per-node queries.
export function liveOrigins() {
  const others = session.others.filter((other) => session.canFailOver && other.reachable).map(({ origin }) => origin);
  return [...new Set([session.at, ...(isDown(session.home) ? [] : [session.home]), ...others])];
}

/**
 * Returns whether a proxy has responded because it cannot reach its node. A node's own errors are JSON, and never 502.
 * @param {Response} response
 */
const isFromProxy = ({ status, headers }) =>
  status === 502 || (status >= 500 && !headers.get('Content-Type')?.includes('json'));

/**
 * Sends a request to one node. Returns null if the node is down, or if the request was canceled.
 * @param {string} origin
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 * @returns {Promise<Reply | null>}
 */
async function sendTo(origin, method, path, { signal, timeout = REQUEST_TIMEOUT, body: sent, headers, as }) {
  const { token } = session;
  const authorization = token && { Authorization: isPassword(token) ? token : `Bearer ${token}` };
  // The timeout covers the whole response, but of a stream only its start.
  const deadline = new AbortController();
  const timer = setTimeout(() => deadline.abort(), timeout);

  let reply = null;
  try {
    const response = await fetch(origin + path, {
      method,
      body: sent,
      cache: 'no-store',
      signal: AbortSignal.any([signal, deadline.signal].filter(Boolean)),
      headers: { ...authorization, ...headers },
    });
    const body = response.ok && as === 'stream' ? response.body : new Uint8Array(await response.arrayBuffer());
    if (!isFromProxy(response)) reply = { response, body, token, origin };
  } catch {
    if (signal?.aborted) return null;
  } finally {
    clearTimeout(timer);
  }

  if (reply && origin !== session.home) session.canFailOver = true;
  if (isDown(origin) !== !reply) {
    down[reply ? 'delete' : 'add'](origin);
    updateSession('node');
  }
  return reply;
}

/** @param {Reply} reply */
const isOutdated = ({ response, body }) =>
  !response.ok && /"code":"unknown_route"|"unknown_parameter":/.test(new TextDecoder().decode(body));

/**
 * Sends a request to the current node. Fails over if that node is down, partitioned, too old for the request, or does
 * not know the token. Returns the reply, or the code of an error.
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 * @param {boolean} isRetryable
 * @returns {Promise<Reply | { code: string }>}
 */
export async function send(method, path, options, isRetryable) {
  const { at, signal, onLost } = options;
  // A concurrent request may fail over in the meantime.
  const first = session.at;
  let rejected;
  let outdated;

  for (const origin of originsToTry(at, isRetryable)) {
    // Nodes that the browser has never reached are worth the wait only if there is no response at all.
    if ((rejected || outdated) && session.canFailOver === false) break;

    const reply = await sendTo(origin, method, path, options);
    if (signal?.aborted) return { code: 'canceled' };
    if (!reply) {
      onLost?.();
      continue;
    }

    // Another node may have a quorum, or know the token. If none does, a 503 takes precedence over a 401.
    const { status } = reply.response;
    if (status === 503 || (status === 401 && reply.token)) {
      if (rejected?.response.status !== 503) rejected = reply;
      continue;
    }

    // During an upgrade, another node may already support the request.
    if (isOutdated(reply)) {
      outdated = { code: 'older' };
      continue;
    }

    // Later requests start with the node that responded.
    if (!at && (origin !== first || session.isLost)) updateSession('node', { at: origin, isLost: false });
    return reply;
  }

  // No node served the request. The connection counts as lost only if none responded at all.
  rejected ??= outdated;
  const isLost = !rejected;
  if (!at && session.isLost !== isLost) updateSession('node', { isLost });
  return rejected ?? { code: isRetryable ? 'unreachable' : 'lost' };
}

/**
 * Returns the response of node `at` to a probe, or by default that of any node.
 * @param {string} path
 * @param {string} [at]
 * @returns {Promise<Response | undefined>}
 */
async function probe(path, at) {
  const options = { at, timeout: PROBE_TIMEOUT, headers: { 'X-Requested-With': 'console' } };
  return (await send('GET', path, options, true)).response;
}

// Finds out whether the browser can reach the other nodes.
async function probeOthers() {
  const others = session.others.filter(({ reachable }) => reachable);
  if (session.canFailOver || !others.length) return;

  // Any response sets this to true.
  session.canFailOver = false;
  await Promise.all(others.map(({ origin }) => probe('/version', origin)));
}

// Switches back to the page's own node once it is ready and accepts the login.
async function failBack() {
  const { at, home } = session;
  if (at === home) return;
  if ((await probe('/ready', home))?.ok && (await probe('/v1/status', home))?.ok) updateSession('node', { at: home });
}

let wasLost = false;
// Checks the nodes, so that a screen that sends no requests also notices a failure, and its end.
export async function checkNodes() {
  const isLost = !(await probe('/version'));
  if (wasLost && !isLost) updateSession('fresh');
  wasLost = isLost;

  await Promise.all([probeOthers(), failBack()]);
}

/**
 * Returns a member's client origin, which may differ from its peer address. A member without a status is assumed to be
 * configured like `other`.
 * @param {Member} member
 * @param {Member} [other]
 */
export function originOf({ addr, status }, other) {
  const portOf = (one) => one.replace(/^.*:/, ':');
  const hasPeerPort = other && portOf(other.addr) !== portOf(other.status.http_addr);
  const httpAddr = status?.http_addr ?? (hasPeerPort ? `0.0.0.0${portOf(other.status.http_addr)}` : addr);

  // A client port that listens on all interfaces, or is the peer port, is reachable at the peer address's host.
  const parts = [addr, httpAddr].map((one) => one.split(/:(?=\d+$)/));
  const [[host, port], [httpHost, httpPort]] = parts;
  const isShared = port === httpPort || ['0.0.0.0', '[::]'].includes(httpHost);
  return `${location.protocol}//${isShared ? host : httpHost}:${httpPort}`;
}

/**
 * Records the failover targets: all members except the page's own node.
 * @param {(Member & { id: number, reachable: boolean })[]} members
 */
export async function recordMembers(members) {
  const before = session.others;
  const responder = members.find(({ status }) => status);

  // A member that is down reports no client address, so it keeps the origin known from before.
  session.others = members
    .filter(({ id }) => id !== session.node)
    .map((member) => {
      const known = !member.status && before.find(({ id }) => id === member.id);
      const origin = known ? known.origin : originOf(member, responder);
      return { id: member.id, origin, reachable: member.reachable };
    });
  saveSetting('node', session.node, TAB_STORAGE);
  saveSetting('others', JSON.stringify(session.others), TAB_STORAGE);

  if (session.canFailOver === null) await probeOthers();
}
