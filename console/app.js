// The start of the console: its frame, the way to a screen, logins and shortcuts. A screen is `screens/NAME.js` with
// `show(place, context)`. All are loaded once the page is idle, to be there when their node is not.

import { alter, become, changes, get, logIn, session } from './api.js';
import { badge, button, dialog, empty, field, form, h, icon, link, toast, update } from './dom.js';
import { explain, keep, kept, language, speak, t } from './i18n.js';

// PLACES are the screens, each with the letter that leads to it after `g`.
const PLACES = { cluster: 'c', keys: 'k', history: 'h', live: 'l', leases: 'e', users: 'u', backups: 'b', load: 'o' };
const SCHEMES = { auto: 'light', light: 'dark', dark: 'auto' };

const part = (id) => document.getElementById(id);
const main = part('main');
const load = (name) => import(`./screens/${name}.js`);

// placeOf reads `#/keys/a/b?x=1` as `{ name: 'keys', rest: 'a%2Fb', query }`, with the names `prefix`, `start` and `end`
// if the query has them: read as text, they would lose the bytes that are none.
function placeOf(hash) {
  const [, name = '', rest = '', query] = /^#\/(\w+)(?:\/([^?]*))?(?:\?(.*))?$/.exec(hash) ?? [];
  return {
    name: Object.hasOwn(PLACES, name) ? name : 'cluster',
    rest: rest.replaceAll('/', '%2F'),
    query: new URLSearchParams(query),
    ...Object.fromEntries(Array.from(hash.matchAll(/[?&](prefix|start|end)=([^&]*)/g), (found) => found.slice(1))),
  };
}

// now is the screen that is there: its name, what it gave, its end and its shortcuts.
let now = null;

async function show() {
  const place = placeOf(location.hash);
  // A dialog belongs to the place where it was opened, but for the login.
  for (const node of document.querySelectorAll('dialog')) if (node !== login) node.close();
  if (now?.name === place.name && now.screen?.move) {
    now.screen.move(place);
    return notice();
  }
  const isFirst = !now;
  now?.over.abort();
  const own = { name: place.name, screen: null, over: new AbortController(), keys: {} };
  now = own;
  const root = h('div');
  const title = (words) => {
    document.title = `${words} · Kvorum`;
  };
  title(t(`place.${own.name}`));
  frame();
  try {
    const screen = await load(own.name);
    if (now !== own) return;
    main.replaceChildren(root);
    own.screen = await screen.show(place, { root, title, signal: own.over.signal, keys: own.keys });
  } catch (error) {
    console.error(error);
    if (now === own) main.replaceChildren(empty(t('place.missing')));
  }
  if (isFirst || now !== own) return;
  scrollTo(0, 0);
  (main.querySelector('h1') ?? main).focus({ preventScroll: true });
}

const item = (name, words, onclick, given) => button([icon(name), h('span', words)], { title: words, onclick, ...given });

// renew has the screen begin anew. As at the start, the focus stays.
function renew() {
  now.over.abort();
  now = null;
  show();
}

function changeLanguage() {
  speak(language === 'zh' ? 'en' : 'zh');
  keep('language', language);
  renew();
}

// leave forgets a login, and all that it has let somebody see.
function leave() {
  become();
  renew();
}

function tools() {
  const { writing, mayWrite, token, user } = session;
  const scheme = kept('scheme') ?? 'auto';
  document.documentElement.style.colorScheme = scheme === 'auto' ? '' : scheme;
  update(part('tools'),
    item(writing ? 'pen' : 'lock', t(`write.${mayWrite ? (writing ? 'on' : 'off') : 'never'}`),
      () => (mayWrite ? alter('session', { writing: !writing }) : toast(t('write.how'))), { class: writing && 'on' }),
    token ? item('leave', t('login.leave', { user }), leave) : item('user', t('login.do'), () => session.ask({})),
    item(scheme, t(`scheme.${scheme}`), () => {
      keep('scheme', SCHEMES[scheme]);
      tools();
    }),
    item('language', t('tool.language'), changeLanguage),
    item('board', t('tool.keys'), help));
}

// notice says when the page's own node is down or has no majority.
function notice() {
  const { node, others, at, home, isLost, isStale, isHomeDown } = session;
  const ways = others.map(({ id, origin }) =>
    [' ', h('a', { href: `${origin}/console/${location.hash}` }, t('node.open', { id }))]);
  const id = at === home ? node : others.find(({ origin }) => origin === at)?.id;
  update(part('notice'), isLost ? badge('bad', t('node.lost', { id: node }), ways)
    : [at !== home && badge('warn', isHomeDown && t('node.down', { node }), t('node.away', { id })),
      isStale && now.name !== 'cluster' && badge('bad', t('node.stale', { node: t(id ? 'node.here' : 'node.this', { id }) }))]);
}

function frame() {
  part('skip').textContent = t('tool.skip');
  update(part('places'), Object.keys(PLACES).map((name) =>
    h('a', { href: link(name), 'aria-current': name === now.name ? 'page' : null }, icon(name), t(`place.${name}`))));
  tools();
  notice();
}

// Logins. Changes of the cluster can need its secret while there are no users.

let login = null;
session.ask = async ({ code }) => {
  const isSecret = code === 'invalid_cluster_secret';
  const password = { name: 'password', type: 'password', required: true, autocomplete: 'current-password' };
  const fields = isSecret ? field(t('login.secret'), password) : [
    field(t('login.name'), { name: 'name', autocomplete: 'username' }),
    field(t('login.password'), password, t('login.hint')),
  ];
  login = dialog(t('login.do'), code && h('p', t(`login.${isSecret ? 'guarded' : code === 'unauthenticated' ? 'needed' : 'over'}`)),
    form(t('login.do'), async (given) => {
      const error = await logIn(given.name, given.password);
      return error ? explain(error) : login.close('yes');
    }, fields));
  const isDone = (await login.closed) === 'yes';
  session.declined = !isDone;
  return isDone;
};

// Shortcuts. People who speak to their machine can switch them off.

function help() {
  const line = (keys, words) => [h('dt', keys.map((key) => h('kbd', key))), h('dd', words)];
  const isOn = { type: 'checkbox', checked: kept('shortcuts') !== 'off',
    onchange: ({ target }) => keep('shortcuts', target.checked ? 'on' : 'off') };
  const node = dialog(t('tool.keys'), h('dl',
    Object.entries(PLACES).map(([name, letter]) => line(['g', letter], t(`place.${name}`))),
    line(['/'], t('search')),
    Object.entries(now.keys).map(([key, [words]]) => line([key], words))),
  h('label', h('input', isOn), ' ', t('tool.on')),
  h('div.actions', button(t('close'), { onclick: () => node.close() })));
}

function search() {
  const own = main.querySelector('[type=search]');
  if (own) own.focus();
  else location.assign(link('keys'));
}

// until is the time up to which a letter after `g` leads to its screen.
let until = 0;
document.addEventListener('keydown', (event) => {
  const { key, target, ctrlKey, altKey, metaKey } = event;
  // A closed dialog stays in the page until the next frame, and may keep the focus as long.
  const isBusy = document.querySelector('dialog[open]') || target.matches(':is(input, textarea, select):not(dialog *)');
  if (ctrlKey || altKey || metaKey || kept('shortcuts') === 'off' || isBusy) return;
  const place = event.timeStamp < until && Object.keys(PLACES).find((name) => PLACES[name] === key);
  until = key === 'g' ? event.timeStamp + 2_000 : 0;
  const act = place ? () => location.assign(link(place)) : { '/': search, '?': help }[key] ?? now.keys[key]?.[1];
  if (!act) return;
  event.preventDefault();
  act();
});

// symbols takes the icons into the page, where they stay when the node is gone.
async function symbols() {
  const answer = await fetch('icons.svg');
  session.mayWrite = answer.headers.get('X-Kvorum-Console') !== 'read-only';
  const { documentElement } = new DOMParser().parseFromString(await answer.text(), 'image/svg+xml');
  documentElement.setAttribute('class', 'symbols');
  document.body.append(document.importNode(documentElement, true));
  tools();
}

speak(language);
symbols();
show();

part('skip').onclick = () => main.focus();
window.addEventListener('hashchange', show);
changes.addEventListener('session', tools);
changes.addEventListener('node', notice);
// Screens that don't ask again by themselves can be reloaded.
changes.addEventListener('fresh', () => now.keys.r?.[1]());

// meet has the session learn of the other nodes, which it may be told only after a login.
const meet = () => session.roams ?? get('/v1/members', { quiet: true });
changes.addEventListener('session', meet);

(window.requestIdleCallback ?? setTimeout)(() => {
  for (const name in PLACES) load(name).catch(() => {});
  meet();
});
