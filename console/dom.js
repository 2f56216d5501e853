// Elements, components and forms of figures. Text enters the page as text nodes alone, for keys and values may try to
// be markup.

import { keyOf, nameIn, shown } from './api.js';
import { language, t } from './i18n.js';

// LIVE are names of which the attribute is only the first value.
const LIVE = ['value', 'checked', 'selected'];

function set(node, name, value) {
  const isAria = name.startsWith('aria-');
  if (name.startsWith('on') || LIVE.includes(name)) node[name] = value ?? null;
  else if (name === 'style') for (const one in value) node.style.setProperty(one, value[one]);
  else if (value == null || (value === false && !isAria)) node.removeAttribute(name);
  else if (name !== 'key') node.setAttribute(name, value === true && !isAria ? '' : value);
}

const nodesOf = (children) => children.flat(Infinity)
  .filter((child) => child != null && child !== false && child !== '')
  .map((child) => (child instanceof Node ? child : new Text(child)));

const maker = (space) => (tag, ...parts) => {
  const [name, kind] = tag.split('.');
  const node = document.createElementNS(`http://www.w3.org/${space}`, name);
  node.given = { class: kind, ...(parts[0]?.constructor === Object && parts.shift()) };
  node.append(...nodesOf(parts));
  for (const one in node.given) set(node, one, node.given[one]);
  return node;
};

// h makes an element: `h('p.wrong', { id: 'x' }, ...children)`, of the class `wrong`. Properties can be left out. They
// are attributes, but for functions such as `onclick`, the object `style`, and `key`, by which `update` knows the
// element again.
export const h = maker('1999/xhtml');

// s is h for SVG.
export const s = maker('2000/svg');

function morph(old, next) {
  if (old instanceof Text) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  const [before, after] = [old.given, next.given];
  for (const name in { ...before, ...after }) if (before[name] !== after[name]) set(old, name, after[name]);
  old.given = after;
  update(old, ...next.childNodes);
}

// update makes `children` the content of `parent`, and changes only what differs, so that focus and typed text stay.
// Children that come, go or move need a `key`, as does an element that is given again.
export function update(parent, ...children) {
  const wanted = nodesOf(children);
  const keys = new Set(wanted.map((child) => child.given?.key));
  const keyed = new Map(Array.from(parent.childNodes, (child) => [child.given?.key, child]));
  // Children that go are removed first, or those behind them would be moved, and lose the focus.
  for (const [key, child] of keyed) if (!keys.has(key) && key !== undefined) child.remove();
  let at = parent.firstChild;
  for (const next of wanted) {
    const key = next.given?.key;
    const old = next.parentNode === parent ? next : key === undefined ? at : keyed.get(key);
    if (!old || old.nodeName !== next.nodeName || old.given?.key !== key) {
      parent.insertBefore(next, at);
      continue;
    }
    if (old === at) at = at.nextSibling;
    else (parent.moveBefore ?? parent.insertBefore).call(parent, old, at);
    if (old !== next) morph(old, next);
  }
  for (const rest of [...parent.childNodes].slice(wanted.length)) rest.remove();
}

// Forms of figures, in the language of the page.

const formats = new Map();
// formatOf makes each format once, for that takes a hundred times as long as its use.
function formatOf(kind, options) {
  const key = language + JSON.stringify(options);
  if (!formats.has(key)) formats.set(key, new Intl[kind](language, options));
  return formats.get(key);
}

const written = (value, digits, options) =>
  formatOf('NumberFormat', { maximumFractionDigits: digits, ...options }).format(value);
const inUnit = (value, unit, digits = 0) => written(value, digits, { style: 'unit', unit, unitDisplay: 'short' });

// count writes a number: `1,204`, or `0.4` of a rate.
export const count = (value) => written(value, value < 10 ? 1 : 0);

// size writes bytes: `1.5 MiB`.
export function size(bytes) {
  const power = bytes < 1024 ? 0 : Math.floor(Math.log2(bytes) / 10);
  return `${written(bytes / 1024 ** power, power ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][power]}`;
}

// took writes a short time, in seconds: `0.4 ms`.
export const took = (seconds) =>
  seconds < 1 ? inUnit(seconds * 1e3, 'millisecond', seconds < 0.01 ? 1 : 0) : inUnit(seconds, 'second', 1);

// span writes a longer time, in seconds, by its two largest units: `2 hr 10 min`.
export function span(seconds) {
  const units = [['day', 86_400], ['hour', 3_600], ['minute', 60], ['second', 1]];
  const first = units.findIndex(([, length]) => seconds >= length || length === 1);
  const parts = units.slice(first, first + 2).map(([unit, length], at) =>
    [Math.floor((at ? seconds % units[first][1] : seconds) / length), unit]);
  return parts.filter(([whole], at) => whole || !at).map((part) => inUnit(...part)).join(' ');
}

// time writes a moment, given in milliseconds, with its date unless that is today.
export function time(ms) {
  const isToday = new Date(ms).toDateString() === new Date().toDateString();
  const options = { dateStyle: isToday ? undefined : 'medium', timeStyle: 'medium', hourCycle: 'h23' };
  return formatOf('DateTimeFormat', options).format(ms);
}

// clock writes the hour and minute of a moment.
export const clock = (ms) => formatOf('DateTimeFormat', { timeStyle: 'short', hourCycle: 'h23' }).format(ms);

// quoted writes a name as one word of a shell, with its bytes by number if they can't be shown as they are. Backslashes
// stay outside of quotes, where fish reads them as other shells do.
export function quoted(name) {
  const text = shown(name);
  if (/^[\w@%+=:,./][\w@%+=:,./-]*$/.test(text)) return text;
  if (keyOf(encodeURIComponent(text)) === keyOf(name)) return `'${text.replace(/['\\]/g, "'\\$&'")}'`;
  return `$'${nameIn(keyOf(name)).replaceAll('%', '\\x')}'`;
}

// Components. Their looks are in style.css.

// link is the address of a screen, and there of a key by its name.
export const link = (place, name = '', query = '') =>
  `#/${place}${name && `/${name.replaceAll('%2F', '/')}`}${query && `?${query}`}`;

// icon shows a symbol of icons.svg. Words beside it have to say the same.
export const icon = (name) =>
  s('svg.icon', { viewBox: '0 0 24 24', 'aria-hidden': true }, s('use', { href: `#i-${name}` }));

// badge says a state by shape and word: `ok`, `lead`, `warn`, `bad` or `quiet`.
export const badge = (kind, ...words) => h(`span.badge ${kind}`, icon(kind), h('span', words));

export const button = (words, given) => h('button', { type: 'button', ...given }, words);

export const tool = (name, words, onclick) => button(icon(name), { title: words, 'aria-label': words, onclick });

// head begins a screen: its title, a sentence below, and buttons at its side.
export const head = (title, lead, ...actions) => h('header.head',
  h('div', h('h1', { tabindex: -1 }, title), lead && h('p.lead', lead)),
  actions.length > 0 && h('div.actions', actions));

export const panel = (title, ...content) =>
  h('section.panel', { key: title }, h('h2', title), content);

// empty says that there is nothing, why, and what to do.
export const empty = (title, why, ...actions) =>
  h('div.empty', h('h2', title), why && h('p', why), actions);

// offers lists the ranges that a user may read, as links. `prefixLink` gives that of a prefix.
export const offers = (ranges, prefixLink) => h('div.offers', h('p', t(ranges.length ? 'own.some' : 'own.none')),
  h('ul', ranges.map(({ kind, start, end }) => {
    const [first, last] = [nameIn(start), nameIn(end)];
    const href = { key: link('keys', first), prefix: prefixLink(first) }[kind];
    return h('li', h('a.name', { href: href ?? link('keys', '', `start=${first}&end=${last}`) }, shown(first), !href && ` … ${shown(last)}`));
  })));

// table has `columns` `[title, class]` and `rows` `{ key, cells }`. On a phone each row is a card; roles say then that
// it is a table all the same.
export const table = (label, columns, rows) => h('table', { role: 'table', 'aria-label': label },
  h('thead', { role: 'rowgroup' }, h('tr', { role: 'row' }, columns.map(([title, kind]) =>
    h('th', { role: 'columnheader', class: kind }, title)))),
  h('tbody', { role: 'rowgroup' }, rows.map(({ key, cells }) => h('tr', { role: 'row', key },
    cells.map((cell, at) => h('td', { role: 'cell', class: columns[at][1], 'data-title': columns[at][0] }, cell))))));

// copy puts text into the clipboard by a selection, as without TLS there is no `navigator.clipboard`.
export function copy(text) {
  const focused = document.activeElement;
  const area = h('textarea.away', { value: text });
  (focused.closest('dialog[open]') ?? document.body).append(area);
  area.select();
  const isDone = document.execCommand('copy');
  area.remove();
  focused.focus();
  toast(t(isDone ? 'copied' : 'uncopied'), isDone ? 'ok' : 'bad');
}

// code shows text as it is, with a button that copies it.
export const code = (text) => h('div.code', h('pre', { tabindex: 0 }, text),
  tool('copy', t('copy'), () => copy(text)));

// undoing shows `kvorum undo` for a prefix, below some words. A shell would cut the prefix at a NUL byte, and so widen it.
export function undoing(words, prefix, options) {
  const [key, word] = [keyOf(prefix), quoted(prefix)];
  if (key.includes('\0')) return h('p', t('nul'));
  return [h('p', words), code(`kvorum undo ${key[0] === '-' ? `${options} -- ${word}` : `${word} ${options}`}`)];
}

// toast says for some seconds what has happened; `bad` ones stay longer.
export function toast(words, kind = 'quiet') {
  const node = h('p', badge(kind, words));
  // An open dialog covers all but what is in it.
  [...document.querySelectorAll('.toasts:not(dialog:not([open]) *)')].at(-1).append(node);
  setTimeout(() => node.remove(), kind === 'bad' ? 15_000 : 5_000);
}

// dialog opens one; `node.closed` is a promise of what `node.close(value)` gets, '' after Escape.
export function dialog(title, ...content) {
  const node = h('dialog', { 'aria-label': title }, h('h2', title), content,
    h('div.toasts', { role: 'status' }));
  node.closed = new Promise((resolve) => {
    node.onclose = () => {
      node.remove();
      resolve(node.returnValue);
    };
  });
  document.body.append(node);
  node.showModal();
  return node;
}

// input takes names and keys, which no browser is to correct.
export const input = (given) =>
  h('input', { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false', ...given });

// field is a control, or an input with such properties, with its label.
export const field = (label, control, hint) => h('label.field', h('span', label),
  control instanceof Node ? control : input(control), hint && h('small', hint));

// form has a button with `verb`, whose `kind` is `bad` for what can't be undone. `submit` gets the values by name, and
// gives the words for what is wrong.
export function form(verb, submit, fields, kind = 'main') {
  const wrong = h('p.wrong', { role: 'alert' });
  // The button stays enabled meanwhile, for a disabled one loses the focus.
  let isSent = false;
  const node = h('form', { method: 'post', onsubmit: async (event) => {
    event.preventDefault();
    if (isSent) return;
    isSent = true;
    wrong.textContent = '';
    wrong.textContent = (await submit(Object.fromEntries(new FormData(node)))) ?? '';
    isSent = false;
  } }, fields, wrong, h('div.actions',
    button(t('cancel'), { class: 'cancel', onclick: () => node.closest('dialog').close() }), h('button', { class: kind }, verb)));
  return node;
}

export async function sure(title, why, verb, kind) {
  const node = dialog(title, h('p', why), form(verb, () => node.close('yes'), [], kind));
  return (await node.closed) === 'yes';
}
