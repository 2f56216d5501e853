// Console entry point: shell, routing, login and keyboard shortcuts. Each screen is a module `screens/NAME.js` that
// exports `show(route, context)`. All are preloaded when the page is idle, so they still open if the node fails.

import { get, logIn, logOut, sleep } from './api.js';
import { badge, button, dialog, empty, field, form, h, icon, link, time, toast, update } from './dom.js';
import { explain, language, loadSetting, saveSetting, setLanguage, t } from './i18n.js';
import { checkNodes, isDown } from './nodes.js';
import { hasLeftElsewhere, hasUser, session, sessionEvents, updateSession } from './session.js';

// The screens, each with the shortcut key that follows `g`.
const SCREENS = { cluster: 'c', keys: 'k', history: 'h', live: 'l', leases: 'e', users: 'u', backups: 'b', load: 'o' };
// The screens whose title is a verdict, which a hidden tab does not refresh.
const VERDICT_SCREENS = ['cluster', 'backups'];
// How often the nodes are checked, in milliseconds.
const CHECK_INTERVAL = 5_000;
const NEXT_SCHEME = { auto: 'light', light: 'dark', dark: 'auto' };

const byId = (id) => document.getElementById(id);
const main = byId('main');
const load = (name) => import(`./screens/${name}.js`);

// Parses `#/keys/a/b?x=1` into `{ name: 'keys', rest: 'a%2Fb', query }`. The parameters `prefix`, `start` and `end` are
// also returned undecoded, because decoding would lose non-UTF-8 bytes.
function parseRoute(hash) {
  const [, name = '', rest = '', query] = /^#\/(\w+)(?:\/([^?]*))?(?:\?(.*))?$/.exec(hash) ?? [];
  return {
    name: Object.hasOwn(SCREENS, name) ? name : 'cluster',
    rest: rest.replaceAll('/', '%2F'),
    query: new URLSearchParams(query),
    ...Object.fromEntries(Array.from(hash.matchAll(/[?&](prefix|start|end)=([^&]*)/g), (found) => found.slice(1))),
  };
}

// The current screen: its name, title, handle, abort controller and shortcuts.
let current = null;

// Requests also wait while the user is asked to log in again.
const isUnrefreshed = () => session.isLost || session.failedReads.size > 0 || Boolean(login?.open && session.user);
// The Cluster screen reports the loss of the quorum itself.
const showsLocalData = () => session.isStale && current.name !== 'cluster';

// Shows the cluster's name, or else its ID, in the header and the document title.
function renderTitle() {
  const label = session.cluster.name ?? session.cluster.id ?? '';
  update(byId('cluster'), label);
  byId('cluster').title = label;

  const stale = (isUnrefreshed() || showsLocalData()) && t('stale.title');
  const title = document.hidden && VERDICT_SCREENS.includes(current.name) ? t(`screen.${current.name}`) : current.title;
  document.title = [stale, label, title, 'Kvorum'].filter(Boolean).join(' · ');
}

async function show() {
  const route = parseRoute(location.hash);
  session.failedReads.clear();
  // Navigation closes all dialogs except the login.
  for (const node of document.querySelectorAll('dialog')) if (node !== login) node.close();

  // A screen that can navigate within itself keeps its state.
  if (current?.name === route.name && current.screen?.navigate) {
    current.screen.navigate(route);
    return renderNotice();
  }

  // Otherwise, stop the old screen's requests and start a new screen.
  const isFirst = !current;
  current?.controller.abort();
  const entry = { name: route.name, screen: null, controller: new AbortController(), keys: {} };
  current = entry;
  const root = h('div');
  const title = (label) => {
    entry.title = label;
    renderTitle();
  };
  title(t(`screen.${entry.name}`));
  renderShell();

  // The user may navigate elsewhere while the screen loads.
  try {
    const screen = await load(entry.name);
    if (current !== entry) return;
    main.replaceChildren(root);
    entry.screen = await screen.show(route, { root, title, signal: entry.controller.signal, keys: entry.keys });
  } catch (error) {
    console.error(error);
    if (current === entry) main.replaceChildren(empty(t('screen.missing')));
  }

  // Move the focus to the new screen, as a page load would.
  if (isFirst || current !== entry) return;
  scrollTo(0, 0);
  (main.querySelector('h1') ?? main).focus({ preventScroll: true });
}

const menuItem = (name, label, onclick, props) =>
  button([icon(name), h('span', label)], { title: label, onclick, ...props });

// Recreates the current screen without moving the focus.
function remount() {
  current.controller.abort();
  current = null;
  show();
}

// Reads the screen's data again. A screen that has no shortcut for that polls.
function refresh() {
  updateSession('stale', { failedReads: new Set() });
  current.keys.r?.[1]();
}

// Removes all that the last user saw, including unsaved forms.
function clearScreen() {
  for (const node of document.querySelectorAll('.toasts > *')) node.remove();
  main.replaceChildren();
  remount();
}

function changeLanguage() {
  setLanguage(language === 'zh' ? 'en' : 'zh');
  saveSetting('language', language);
  remount();
}

// The result of the last logout, if its token is still valid. It is shown until the next login.
let unendedLogin = null;

const unendedText = ({ expiresAt }) => (expiresAt ? t('login.expires', { time: time(expiresAt) }) : t('login.valid'));
const unendedBadge = () => unendedLogin && badge('warn', unendedText(unendedLogin));

// Clears the login and all data loaded with it, without waiting for the cluster.
async function leave() {
  const result = await logOut();
  if (result.isEnded) return;
  // The user may have logged in again meanwhile.
  if (session.token) return toast(unendedText(result), 'bad');
  unendedLogin = result;
  renderNotice();
}

function writingItem() {
  const { writing, mayWrite } = session;
  const state = writing ? 'on' : 'off';
  const toggle = () => {
    if (mayWrite) updateSession('session', { writing: !writing });
    else toast(t('write.how'));
  };
  return menuItem(writing ? 'pen' : 'lock', t(`write.${mayWrite ? state : 'never'}`), toggle, {
    class: writing && 'on',
  });
}

// An expired login has both items, because its data stays until the user logs out.
const loginItems = () => [
  !session.token && menuItem('user', t('login.do'), () => session.promptLogin({})),
  hasUser() && menuItem('leave', t('login.leave', session), leave),
];

function renderTools() {
  const scheme = loadSetting('scheme') ?? 'auto';
  document.documentElement.style.colorScheme = scheme === 'auto' ? '' : scheme;

  const changeScheme = () => {
    saveSetting('scheme', NEXT_SCHEME[scheme]);
    renderTools();
  };
  update(
    byId('tools'),
    writingItem(),
    loginItems(),
    menuItem(scheme, t(`scheme.${scheme}`), changeScheme),
    menuItem('language', t('tool.language'), changeLanguage),
    menuItem('board', t('tool.keys'), showHelp),
    h('a', { href: '../docs/', target: '_blank', title: t('tool.docs') }, icon('docs'), h('span', t('tool.docs'))),
  );
}

// The login dialog covers the banner, so it repeats the warning about the last logout here.
const loginNotice = h('div', { role: 'status' });

const staleBadge = () =>
  isUnrefreshed() && badge('bad', t('stale.notice'), current.keys.r && [' ', button(t('reload'), { onclick: refresh })]);

// Shows a banner if the page's own node is down, the screen is stale, or a logout has left its token valid.
function renderNotice() {
  renderTitle();
  update(loginNotice, unendedLogin && h('p', unendedBadge()));

  const { node, others, at, home, isLost } = session;
  if (isLost) {
    const links = others.map(({ id, origin }) => [
      ' ',
      h('a', { href: `${origin}/console/${location.hash}` }, t('node.open', { id })),
    ]);
    update(byId('notice'), badge('bad', t('node.lost', { id: node }), links), staleBadge(), unendedBadge());
    return;
  }

  const id = at === home ? node : others.find(({ origin }) => origin === at)?.id;
  const source = t(id ? 'node.here' : 'node.this', { id });
  update(
    byId('notice'),
    at !== home && badge('warn', isDown(home) && t('node.down', { node }), t('node.away', { id })),
    showsLocalData() ? badge('bad', t('node.stale', { node: source })) : staleBadge(),
    unendedBadge(),
  );
}

function navLink(name) {
  const props = { href: link(name), 'aria-current': name === current.name ? 'page' : null };
  return h('a', props, icon(name), t(`screen.${name}`));
}

function renderShell() {
  byId('skip').textContent = t('tool.skip');
  update(byId('nav'), Object.keys(SCREENS).map(navLink));
  renderTools();
  renderNotice();
}

// Login. Until there are users, cluster changes may require the cluster secret.

// Explains why the error `code` calls for a login.
function loginReason(code) {
  if (code === 'invalid_cluster_secret') return t('login.guarded');
  if (code === 'unchecked_token') return t('login.unchecked');
  if (code === 'old_auth_revision') return t('login.outdated');
  return t(code === 'unauthenticated' ? 'login.needed' : 'login.over');
}

let login = null;
session.promptLogin = async ({ code }) => {
  const isSecret = code === 'invalid_cluster_secret';
  const password = { name: 'password', type: 'password', required: true, autocomplete: 'current-password' };
  const fields = isSecret
    ? field(t('login.secret'), password)
    : [
        field(t('login.name'), { name: 'name', autocomplete: 'username' }),
        field(t('login.password'), password, t('login.hint')),
      ];

  const submit = async (values) => {
    const error = await logIn(values.name, values.password, code);
    if (error) return explain(error);
    unendedLogin = null;
    renderNotice();
    login.close('yes');
  };
  const reason = code && h('p', loginReason(code));
  login = dialog(t('login.do'), loginNotice, reason, form(t('login.do'), submit, fields));
  // A login writes nothing, and stays open during navigation.
  login.isGuarded = false;

  // With the quorum back, the nodes can check the token again, so the password is not needed.
  const resume = () => code === 'unchecked_token' && login.close('yes');
  sessionEvents.addEventListener('fresh', resume);
  renderNotice();
  const isDone = (await login.closed) === 'yes';
  sessionEvents.removeEventListener('fresh', resume);
  renderNotice();

  session.declined = !isDone;
  return isDone;
};

// Keyboard shortcuts. They can be disabled, because they interfere with speech input.

function showHelp() {
  const line = (keys, label) => [h('dt', keys.map((key) => h('kbd', key))), h('dd', label)];
  const checkbox = {
    type: 'checkbox',
    checked: loadSetting('shortcuts') !== 'off',
    onchange: ({ target }) => saveSetting('shortcuts', target.checked ? 'on' : 'off'),
  };

  const node = dialog(
    t('tool.keys'),
    h(
      'dl',
      Object.entries(SCREENS).map(([name, letter]) => line(['g', letter], t(`screen.${name}`))),
      line(['/'], t('search')),
      Object.entries(current.keys).map(([key, [label]]) => line([key], label)),
    ),
    h('label', h('input', checkbox), ' ', t('tool.on')),
    h('div.actions', button(t('close'), { onclick: () => node.close() })),
  );
}

function focusSearch() {
  const box = main.querySelector('[type=search]');
  if (box) box.focus();
  else location.assign(link('keys'));
}

// The time until which a key after `g` opens its screen.
let chordDeadline = 0;
document.addEventListener('keydown', (event) => {
  const { key, target, ctrlKey, altKey, metaKey } = event;
  // A closed dialog stays in the DOM until the next frame, and may keep the focus until then.
  const isBusy = document.querySelector('dialog[open]') || target.matches(':is(input, textarea, select):not(dialog *)');
  if (ctrlKey || altKey || metaKey || loadSetting('shortcuts') === 'off' || isBusy) return;

  const screen = event.timeStamp < chordDeadline && Object.keys(SCREENS).find((name) => SCREENS[name] === key);
  chordDeadline = key === 'g' ? event.timeStamp + 2_000 : 0;

  const action = screen
    ? () => location.assign(link(screen))
    : ({ '/': focusSearch, '?': showHelp }[key] ?? current.keys[key]?.[1]);
  if (!action) return;
  event.preventDefault();
  action();
});

// Inlines the icons, so that they remain available if the node fails.
async function loadIcons() {
  const response = await fetch('icons.svg');
  session.mayWrite = response.headers.get('X-Kvorum-Console') !== 'read-only';
  const { documentElement } = new DOMParser().parseFromString(await response.text(), 'image/svg+xml');
  documentElement.setAttribute('class', 'symbols');
  document.body.append(document.importNode(documentElement, true));
  renderTools();
}

setLanguage(language);
loadIcons();
show();

byId('skip').onclick = () => main.focus();
window.addEventListener('hashchange', show);
sessionEvents.addEventListener('session', renderTools);
sessionEvents.addEventListener('node', renderNotice);
sessionEvents.addEventListener('cluster', renderTitle);
sessionEvents.addEventListener('stale', renderNotice);
sessionEvents.addEventListener('fresh', refresh);
sessionEvents.addEventListener('user', clearScreen);
document.addEventListener('visibilitychange', renderTitle);

// A tab that was discarded or cached during a logout learns of it when it is shown again.
const followLogout = () => hasLeftElsewhere() && leave();
for (const event of ['storage', 'pageshow']) window.addEventListener(event, followLogout);
followLogout();

// Discovers the other nodes. This may succeed only after a login.
const discoverNodes = () => session.canFailOver ?? get('/v1/members', { quiet: true });
sessionEvents.addEventListener('session', discoverNodes);
discoverNodes();

// Runs in a hidden tab too, whose title must not outlast the cluster.
async function monitorNodes() {
  for (;;) {
    await sleep(CHECK_INTERVAL);
    await checkNodes();
    // The first attempt may have failed.
    if (!session.node && !login?.open && !session.declined) await discoverNodes();
  }
}
monitorNodes();

(window.requestIdleCallback ?? setTimeout)(() => {
  for (const name in SCREENS) load(name).catch(() => {});
});
