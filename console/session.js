// The state of this tab: its node, its login, and whether the screen is current.
//
// All that a tab shows or stores belongs to one user. When the user changes, `session.signal` cancels the requests, and
// the event `user` recreates the screen. A module that keeps data beyond its screen must drop it on that event.

import { BASE_PATH, loadSetting, saveSetting } from './i18n.js';

// The login is stored per tab, until the tab is closed.
export const TAB_STORAGE = 'sessionStorage';
// The settings in TAB_STORAGE that hold a user's data.
const USER_SETTINGS = ['undo'];

const HOME = location.origin + BASE_PATH;

/**
 * Returns whether `text` can be sent as a token in a header.
 * @param {string} text
 */
export const isToken = (text) => /^[ -~]+$/.test(text);

/** @param {string} token */
export const isPassword = (token) => token.startsWith('Basic ');

let userController = new AbortController();
const storedToken = loadSetting('token', TAB_STORAGE) ?? '';

export const session = {
  // The URL of the page's own node, and its ID once known.
  home: HOME,
  node: Number(loadSetting('node', TAB_STORAGE)) || '',
  // The cluster's name (if it has one) and ID, and the members' client addresses.
  cluster: { endpoints: [] },
  // The URL in use, and the other nodes: `{ id, origin, reachable }`.
  at: HOME,
  others: JSON.parse(loadSetting('others', TAB_STORAGE)) ?? [],
  // Whether another node has responded, which shows that it allows this origin (CORS). Null until one was asked.
  canFailOver: null,
  // The last request reached no node.
  isLost: false,
  // There is no quorum, so reads are local and may be stale.
  isStale: false,
  // The routes that the screen has failed to read, and has not read since.
  failedReads: new Set(),
  token: isToken(storedToken) ? storedToken : '',
  // The name outlasts an expired token, so that the same user can log in and continue.
  user: loadSetting('user', TAB_STORAGE) ?? '',
  // The nodes have rejected the token, but the tab still has what was loaded with it.
  isExpired: Boolean(loadSetting('expired', TAB_STORAGE)),
  // Aborts when the user changes.
  signal: userController.signal,
  // Whether the user has enabled writes, and whether the console mode allows them.
  writing: false,
  mayWrite: true,
  // Shows the login dialog (see app.js), and returns whether the user logged in.
  promptLogin: async () => false,
  declined: false,
};

// Emits `node` on failover or a change in connectivity, `stale` when `failedReads` changes, `fresh` when the nodes or
// their quorum are back, `cluster` when `session.cluster` is loaded, `user` when the user changes, and `session`
// otherwise.
export const sessionEvents = new EventTarget();

/**
 * @param {string} event
 * @param {Partial<typeof session>} [fields]
 */
export function updateSession(event, fields) {
  Object.assign(session, fields);
  sessionEvents.dispatchEvent(new Event(event));
}

/**
 * Records whether the screen has read `path`. The shell marks the screen as stale while a read has failed.
 * @param {string} path
 * @param {boolean} hasFailed
 */
export function recordRead(path, hasFailed) {
  const [route] = /^\/v\d\/[\w-]+/.exec(path) ?? [];
  if (!route || session.failedReads.has(route) === hasFailed) return;

  session.failedReads[hasFailed ? 'add' : 'delete'](route);
  updateSession('stale');
}

// Tabs learn of a logout from a marker in `localStorage`, which also reaches a tab that was discarded at the time. It is
// stored under a hash, so that the user's name does not stay in the browser.
const markerName = () => `logout ${[...session.user].reduce((hash, char) => (hash * 31 + char.codePointAt()) | 0, 0)}`;
const currentMarker = () => loadSetting(markerName()) ?? '';

// Returns whether the tab belongs to a user, whose login may have expired.
export const hasUser = () => Boolean(session.user || session.token || session.isExpired);

// Returns whether this tab's user has left in another tab.
export const hasLeftElsewhere = () => hasUser() && currentMarker() !== (loadSetting('marker', TAB_STORAGE) ?? '');

/**
 * Sets the login, and keeps the screen. A password is never stored.
 * @param {string} user
 * @param {string} token
 * @param {boolean} [isExpired]
 */
export function setLogin(user, token, isExpired = false) {
  Object.assign(session, { user, token, isExpired, declined: false });
  saveSetting('expired', isExpired ? 'yes' : '', TAB_STORAGE);
  saveSetting('user', user, TAB_STORAGE);
  saveSetting('token', isPassword(token) ? '' : token, TAB_STORAGE);
  saveSetting('marker', currentMarker(), TAB_STORAGE);
  updateSession('session');
}

// Discards a token that the nodes have rejected.
export const expireLogin = () => setLogin(session.user, '', true);

/**
 * Sets the login of another user, or none, and clears all that the last one saw, in every tab.
 * @param {string} user
 * @param {string} token
 */
export function changeUser(user, token) {
  if (hasUser()) {
    if (!hasLeftElsewhere()) saveSetting(markerName(), Math.random());
    // The rest of the URL may name a key.
    history.replaceState(null, '', location.hash.match(/^#\/\w+/)?.[0]);
  }

  userController.abort();
  userController = new AbortController();
  Object.assign(session, { signal: userController.signal, writing: false });
  for (const name of USER_SETTINGS) saveSetting(name, '', TAB_STORAGE);

  setLogin(user, token);
  updateSession('user');
}
