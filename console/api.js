// Calls to the nodes, with the credentials of this tab. Errors are answers: nothing here throws.

import { keep, kept, t } from './i18n.js';

// TAB is where a login is kept: for this tab alone, until that is closed.
const TAB = 'sessionStorage';
// A call may take WAIT, and a stream, which speaks every 15 seconds, be silent for SILENCE. When the first node is down,
// it is looked for every RETURN.
const [WAIT, SILENCE, RETURN] = [12_000, 40_000, 10_000];
// Logins queue up when everybody logs in at once.
const LOGIN = 90_000;
// OWN are the reads that a node can answer from its own data. While it does, a majority is looked for every MAJORITY.
const [OWN, MAJORITY] = [/^\/v1\/(kv|txn|history|changes|leases|auth)\b/, 3_000];
// The cluster remembers these errors under the idempotency key, so they also hold for a lost attempt.
const REMEMBERED = ['condition_failed', 'lease_not_found', 'key_not_found', 'compacted', 'future_revision', 'response_unavailable'];

export const session = {
  // The origin of the page, and the id of its node once that is known.
  home: location.origin,
  node: Number(kept('node', TAB)) || '',
  isHomeDown: false,
  // The origin that is called now, and the other nodes: `{ id, origin, answers }`.
  at: location.origin,
  others: JSON.parse(kept('others', TAB)) ?? [],
  // Whether the others let this page call, as they do if it was opened by a member's address.
  roams: null,
  // The last call found no node.
  isLost: false,
  // Whether no majority answers, so that reads are of the node's own data.
  isStale: false,
  token: kept('token', TAB),
  user: kept('user', TAB),
  // Whether changes are let through, and whether they can be.
  writing: false,
  mayWrite: true,
  // Has somebody log in, and gives whether that was done; app.js has the form.
  ask: async () => false,
  declined: false,
};

// changes has the event `node` when another one is called or none answers, `fresh` when a majority is back, and else
// `session`.
export const changes = new EventTarget();

export function alter(event, given) {
  Object.assign(session, given);
  changes.dispatchEvent(new Event(event));
}

const isPassword = (token) => token.startsWith('Basic ');

// become keeps a login, or forgets it. A password is never stored.
export function become(user = '', token = '') {
  keep('user', user, TAB);
  keep('token', isPassword(token) ? '' : token, TAB);
  alter('session', { user, token, declined: false });
}

// logIn logs in, or takes `password` for a token if there is no name. It gives the error, if any.
export async function logIn(name, password) {
  if (!name) return become('', password);
  const { ok, status, data, error } = await call('POST', '/v3/auth/authenticate',
    { body: { name, password }, reads: true, quiet: true, wait: LOGIN });
  if (ok) return become(name, data.token);
  if (status !== 503) return error.code === '3' ? refusal('wrong_password').error : error;
  // A token needs a majority, but each node can check a password by itself. It can't be sure that one is wrong.
  const token = `Basic ${btoa(keyOf(nameOf(`${name}:${password}`)))}`;
  const own = await get('/v1/status', { headers: { Authorization: token }, quiet: true, wait: LOGIN });
  if (own.ok) return become(name, token);
  return own.status === 503 ? refusal('unconfirmed').error : own.error;
}

const refusal = (code) => ({ ok: false, status: 0, data: null, error: { code, message: t(`error.${code}`), details: {} } });

// read parses JSON. Numbers that a double can't hold, such as ids of leases, become strings.
function read(text) {
  const exact = (_, value, context) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) && context ? context.source : value;
  return JSON.parse(text, /\d{16}/.test(text) ? exact : undefined);
}

// reach sends a request to the node that is called. If that is down, cut off, too old for the request, or has
// forgotten the login, another is called from now on.
async function reach(method, path, { at, signal, wait = WAIT, body, headers, as, onLost }, isRepeatable) {
  const others = session.roams === false ? [] : session.others.map(({ origin }) => origin);
  // Another call may turn to another node meanwhile.
  const first = session.at;
  const ways = new Set(at ? [at] : isRepeatable ? [first, session.home, ...others] : [first]);
  let [refused, older] = [];
  for (const way of ways) {
    const { token } = session;
    // A stream lives for as long as somebody reads it.
    const ends = [signal, as !== 'stream' && AbortSignal.timeout(wait)].filter(Boolean);
    try {
      const response = await fetch(way + path, {
        method, body, cache: 'no-store', signal: AbortSignal.any(ends),
        headers: token ? { Authorization: isPassword(token) ? token : `Bearer ${token}`, ...headers } : headers,
      });
      if (way === session.home) session.isHomeDown = false;
      if ((response.status === 503 || (response.status === 401 && token)) && ways.size > 1) {
        if (refused?.response.status !== 503) refused = { response, token };
        continue;
      }
      if (!response.ok && /"code":"unknown_route"|"unknown_parameter":/.test(await response.clone().text())) {
        older = { code: 'older' };
        continue;
      }
      if (!at && (way !== first || session.isLost)) alter('node', { at: way, isLost: false });
      return { response, token };
    } catch {
      if (signal?.aborted) return { code: 'canceled' };
      if (way === session.home) session.isHomeDown = true;
      onLost?.();
    }
  }
  refused ??= older;
  if (!at && session.isLost !== !refused) alter('node', { isLost: !refused });
  return refused ?? { code: isRepeatable ? 'unreachable' : 'lost' };
}

let lookedHome = 0;
// comeHome turns back to the first node once that is ready and knows the login.
async function comeHome() {
  if (session.at === session.home || Date.now() - lookedHome < RETURN) return;
  lookedHome = Date.now();
  const isOk = async (path) => (await get(path, { at: session.home, wait: 3_000, quiet: true })).ok;
  alter('node', await isOk('/ready') && await isOk('/v1/status') && { at: session.home });
}

// goStale has reads be of the node's own data, until any node is ready.
async function goStale() {
  if (session.isStale) return;
  alter('node', { isStale: true });
  do await sleep(MAJORITY); while (!(await get('/ready')).ok);
  alter('node', { isStale: false });
  alter('fresh');
}

let asking = null;
// isKnownNow gives whether a call that showed `token` and was refused may be repeated.
function isKnownNow(error, token, isChange) {
  if (session.token !== token) return true;
  if (token) become();
  // A form that was closed stays closed until somebody does what needs it.
  if (session.declined && !isChange) return false;
  asking ??= session.ask(error).finally(() => {
    asking = null;
  });
  return asking;
}

// call asks a node, and gives `{ ok, status, data, error, headers }`, with an error `{ code, message, details }` for
// `explain`. Options: `body`, an object for JSON, or bytes; `as`, which is `json`, `text`, `bytes` or `stream`; `reads`,
// true for a POST that changes nothing; `headers`; `signal`; `wait`; `at`, the origin of a certain node; `quiet`, true if
// nobody is to be asked to log in. Writes of keys carry an idempotency key and a stamp, to be retried safely.
export async function call(method, path, options = {}) {
  const { reads = method === 'GET', as = 'json', quiet, signal, at } = options;
  if (!reads && !session.writing) return refusal('read_only');
  // Without TLS there is no `randomUUID`.
  const once = !reads && /^\/v1\/(kv\/|txn)/.test(path)
    && { 'Idempotency-Key': crypto.getRandomValues(new Uint32Array(4)).join('-') };
  const headers = { 'X-Requested-With': 'console', ...once, ...options.headers };
  const body = options.body?.constructor === Object ? JSON.stringify(options.body) : options.body;
  comeHome();
  const mayBeOwn = reads && OWN.test(path);
  // Once an attempt of a write is lost it may still execute, so the write must keep its stamp.
  let [stamp, isAmbiguous, wasStale] = [];
  const onLost = () => {
    isAmbiguous = Boolean(once);
  };
  for (;;) {
    if (once && !isAmbiguous) {
      const issued = await get('/v1/stamp', { signal, at, quiet: true });
      if (['unreachable', 'canceled'].includes(issued.error?.code)) return issued;
      stamp = issued.data?.stamp && { 'X-Kvorum-Stamp': issued.data.stamp };
    }
    const [first, isOwn] = [session.at, mayBeOwn && session.isStale];
    const target = isOwn ? `${path}${path.includes('?') ? '&' : '?'}consistency=local` : path;
    const request = { ...options, headers: { ...headers, ...stamp }, body, onLost };
    const { response, token, code } = await reach(method, target, request, reads || stamp);
    if (!response) return refusal(isAmbiguous && code !== 'canceled' ? 'lost' : code);
    const { ok, status } = response;
    let data = null;
    try {
      if (ok && as === 'stream') data = response.body;
      else if (ok && as === 'bytes') data = new Uint8Array(await response.arrayBuffer());
      else {
        data = await response.text();
        if (data && !(ok && as === 'text')) data = read(data);
      }
    } catch {
      if (ok) return refusal(signal?.aborted ? 'canceled' : reads ? 'unreachable' : 'lost');
    }
    if (ok) {
      if (path === '/v1/members') learn(data);
      return { ok, status, data, error: null, headers: response.headers };
    }
    // Calls of etcd have the message beside the error, and a number for a code.
    const told = data?.error?.code ? data.error
      : { code: `${data?.code ?? status}`, message: data?.message?.replace('etcdserver: ', '') };
    const error = { details: {}, ...told, message: told.message ?? `HTTP ${status}` };
    if (status === 503 && mayBeOwn && !isOwn) {
      goStale();
      continue;
    }
    // These need no majority, unless the node has to ask it about a token that it does not know.
    const isStranger = status === 401 || (status === 503 && token && (isOwn || path === '/v1/members'));
    if (isStranger && !quiet) {
      // A restarted node forgets tokens that others still know.
      const isKnown = token && (await get('/v1/status', { quiet: true })).ok;
      if (!(isKnown && at) && ((isKnown && session.at !== first) || await isKnownNow(error, token, !reads))) continue;
    }
    if (isAmbiguous && !REMEMBERED.includes(error.code)) return refusal('lost');
    if (error.code === 'stale_stamp' && !wasStale) {
      wasStale = true;
      continue;
    }
    return { ok, status, data: null, error, headers: response.headers };
  }
}

export const get = (path, options) => call('GET', path, options);

// originOf is where clients reach a member, which may have another address for its peers. One that has not told is taken to
// be set up as `other` is.
export function originOf({ addr, status }, other) {
  const portOf = (one) => one.replace(/^.*:/, ':');
  const isApart = other && portOf(other.addr) !== portOf(other.status.http_addr);
  const own = status?.http_addr ?? (isApart ? `0.0.0.0${portOf(other.status.http_addr)}` : addr);
  const parts = [addr, own].map((one) => one.split(/:(?=\d+$)/));
  const [[host, port], [ownHost, ownPort]] = parts;
  const isShared = port === ownPort || ['0.0.0.0', '[::]'].includes(ownHost);
  return `${location.protocol}//${isShared ? host : ownHost}:${ownPort}`;
}

// everywhere gives the origins of all nodes that can be asked, for what each one knows of itself alone.
export const everywhere = () => [...new Set([session.at,
  ...session.others.filter(({ answers }) => session.roams && answers).map(({ origin }) => origin)])];

export function votesOf(members) {
  const voters = members.filter(({ role }) => role === 'voter');
  return { all: voters.length, up: voters.filter(({ status }) => status).length, need: (voters.length >> 1) + 1 };
}

// learn notes where else the page can ask, and tries once whether it may.
async function learn({ leader_id: leader, members }) {
  const { up, need } = votesOf(members);
  if (leader === null && members.length && up < need) goStale();
  session.node ||= (await get('/v1/status', { at: session.home, quiet: true })).data?.node_id;
  if (!session.node) return;
  if (session.isStale) alter('node');
  const before = session.others;
  session.others = members.filter(({ id }) => id !== session.node).map((member) => {
    const known = !member.status && before.find(({ id }) => id === member.id);
    return { id: member.id, origin: known ? known.origin : originOf(member, members.find(({ status }) => status)), answers: member.reachable };
  });
  keep('node', session.node, TAB);
  keep('others', JSON.stringify(session.others), TAB);
  const other = session.others.find(({ answers }) => answers);
  if (session.roams !== null || !other) return;
  session.roams = false;
  session.roams = Boolean((await reach('GET', '/version', { at: other.origin }, true)).response);
}

export const sleep = (pause) => new Promise((resolve) => setTimeout(resolve, pause));

// poll looks now, and again after each `pause` while the tab is visible, until `signal` ends.
export async function poll(pause, signal, look) {
  while (!signal.aborted) {
    try {
      if (!document.hidden) await look();
    } catch (error) {
      // One strange answer must not stop a screen.
      console.error(error);
    }
    await sleep(pause);
  }
}

const fieldsOf = (message) => Object.fromEntries(message.split('\n').map((line) => line.split(/: (.*)/s, 2)));

// follow gives the messages of `/v1/watch`, `{ event, id, data }`. A stream that breaks goes on behind the last one after
// a message `lost`; one that can't ends with `error`. A reader that pauses loses nothing.
export async function* follow(path, { signal }) {
  let last = '';
  while (!signal.aborted) {
    const silence = new AbortController();
    const { ok, data: stream, error } = await call('GET', path, {
      as: 'stream',
      signal: AbortSignal.any([signal, silence.signal]),
      headers: last && { 'Last-Event-ID': last },
    });
    if (ok) {
      const reader = stream.pipeThrough(new TextDecoderStream()).getReader();
      try {
        for (let rest = ''; ;) {
          const timer = setTimeout(() => silence.abort(), SILENCE);
          const { done, value } = await reader.read().finally(() => clearTimeout(timer));
          if (done) break;
          rest += value;
          // A long message comes in many parts, and is looked through once.
          if (!value.includes('\n')) continue;
          const messages = rest.split('\n\n');
          rest = messages.pop();
          for (const { event, id, data } of messages.map(fieldsOf)) {
            if (!event) continue;
            last = id ?? last;
            yield { event, id, data: read(data) };
            if (event === 'error') return;
          }
        }
      } catch {
        // The connection broke.
      } finally {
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

// Keys. Any bytes can be one, so its name here is its percent-encoded form, as in paths and queries. To be cut,
// compared and ordered, a key is a string with one letter for each byte.

export const bytesOf = (base64) => Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));

// keyOf gives the bytes of a name as letters.
export const keyOf = (name) => name.replace(/%([\da-f]{2})/gi, (_, hex) => String.fromCharCode(`0x${hex}`));

// nameIn is the reverse.
export const nameIn = (key) => key.replace(/[^\w.~-]/g, (letter) =>
  `%${letter.charCodeAt().toString(16).padStart(2, '0').toUpperCase()}`);

// nameOf names a key: text, or an item of an answer with `key` or `key_base64`.
export function nameOf(item) {
  const text = typeof item === 'string' ? item : item.key;
  return text === undefined ? nameIn(atob(item.key_base64)) : encodeURIComponent(text);
}

// behind gives the first key behind all that begin with these letters, or '' if none can be.
export function behind(start) {
  const rest = start.replace(/\xff+$/, '');
  return rest && rest.slice(0, -1) + String.fromCharCode(rest.charCodeAt(rest.length - 1) + 1);
}

// rangeOf reads the keys of a right as `{ kind, start, end }`: one `key`, a `prefix`, a `range`, all `from` a key, or `all`.
export function rangeOf({ key_base64: key, start_base64: first = '', end_base64: last = '' }) {
  const [start, end] = [atob(key ?? first), atob(last)];
  const kind = key ? 'key' : end ? (end === behind(start) ? 'prefix' : 'range') : start > '\0' ? 'from' : 'all';
  return { kind, start, end };
}

// readable gives the ranges that the user may read, or null if that is everything.
export async function readable(signal) {
  const { data } = await get('/v1/auth/policy', { signal });
  if (!data || data.all) return null;
  const ranges = Object.values(data.roles).flat().filter(({ permission }) => permission !== 'write').map(rangeOf);
  return ranges.some(({ kind }) => kind === 'all') ? null : [...new Map(ranges.map((one) => [JSON.stringify(one), one])).values()];
}

// shown is a name as people read it, with `\xff` for bytes that are no text. Letters that can't be seen, or turn others
// around, are written by number, so that no key passes for another.
export function shown(name) {
  let text;
  try {
    text = decodeURIComponent(name);
  } catch {
    text = keyOf(name).replace(/[^ -~]/g, (letter) => `\\x${letter.charCodeAt().toString(16).padStart(2, '0')}`);
  }
  return text.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, (letter) => `\\u{${letter.codePointAt().toString(16)}}`);
}
