// DOM helpers, formatters and components. Keys and values are untrusted, so text enters the page only as text nodes.

import { decodeKey, displayKey, encodeKey, nameOf, session, sessionEvents } from './api.js';
import { explain, language, t } from './i18n.js';

// Set as properties, because the attribute holds only the initial value.
const DOM_PROPERTIES = ['value', 'checked', 'selected'];

function setProp(node, name, value) {
  const isAria = name.startsWith('aria-');
  if (name.startsWith('on') || DOM_PROPERTIES.includes(name)) {
    node[name] = value ?? null;
  } else if (name === 'style') {
    for (const one in value) node.style.setProperty(one, value[one]);
  } else if (value == null || (value === false && !isAria)) {
    node.removeAttribute(name);
  } else if (name !== 'key') {
    node.setAttribute(name, value === true && !isAria ? '' : value);
  }
}

const nodesOf = (children) =>
  children
    .flat(Infinity)
    .filter((child) => child != null && child !== false && child !== '')
    .map((child) => (child instanceof Node ? child : new Text(child)));

const elementFactory =
  (namespace) =>
  (tag, ...parts) => {
    const [name, kind] = tag.split('.');
    const node = document.createElementNS(`http://www.w3.org/${namespace}`, name);
    node.props = { class: kind, ...(parts[0]?.constructor === Object && parts.shift()) };
    node.append(...nodesOf(parts));
    for (const one in node.props) setProp(node, one, node.props[one]);
    return node;
  };

// Creates an element: `h('p.error', { id: 'x' }, ...children)` has the class `error`. Props are optional. They become
// attributes, except for handlers such as `onclick`, the `style` object, and `key`, which identifies the element to
// `update`.
export const h = elementFactory('1999/xhtml');

// Like `h`, for SVG.
export const s = elementFactory('2000/svg');

function morph(old, next) {
  if (old instanceof Text) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }

  const before = old.props;
  const after = next.props;
  for (const name in { ...before, ...after }) if (before[name] !== after[name]) setProp(old, name, after[name]);
  old.props = after;
  update(old, ...next.childNodes);
}

// Returns the child of `parent` that can be patched into `next`, if any: the one with its key, or else the one `at` its
// position.
function reusableChild(parent, next, at, keyed) {
  if (next.parentNode === parent) return next;

  const key = next.props?.key;
  const old = key === undefined ? at : keyed.get(key);
  return old?.nodeName === next.nodeName && old.props?.key === key ? old : null;
}

// Patches the content of `parent` to match `children`, preserving focus and typed text. Children that are added,
// removed, moved or reused need a `key`.
export function update(parent, ...children) {
  const wanted = nodesOf(children);
  const keys = new Set(wanted.map((child) => child.props?.key));
  const keyed = new Map(Array.from(parent.childNodes, (child) => [child.props?.key, child]));

  // Remove obsolete children first, or their later siblings would be moved and lose the focus.
  for (const [key, child] of keyed) if (!keys.has(key) && key !== undefined) child.remove();

  // The children before `at` are final. Each wanted child is inserted or moved there, unless it is in place.
  let at = parent.firstChild;
  for (const next of wanted) {
    const old = reusableChild(parent, next, at, keyed);
    if (!old) {
      parent.insertBefore(next, at);
      continue;
    }
    if (old === at) at = at.nextSibling;
    else (parent.moveBefore ?? parent.insertBefore).call(parent, old, at);
    if (old !== next) morph(old, next);
  }

  // The children that were not reused are now at the end.
  for (const rest of [...parent.childNodes].slice(wanted.length)) rest.remove();
}

// Locale-aware formatters.

const formats = new Map();
// Returns a cached `Intl` formatter. Creating one costs about 100 times as much as using it.
function formatter(kind, options) {
  const key = language + JSON.stringify(options);
  if (!formats.has(key)) formats.set(key, new Intl[kind](language, options));
  return formats.get(key);
}

const formatNumber = (value, digits, options) =>
  formatter('NumberFormat', { maximumFractionDigits: digits, ...options }).format(value);
const inUnit = (value, unit, digits = 0) => formatNumber(value, digits, { style: 'unit', unit, unitDisplay: 'short' });

// Formats a count or rate: `1,204`, `0.4`.
export const count = (value) => formatNumber(value, value < 10 ? 1 : 0);

// Formats a byte count: `1.5 MiB`.
export function size(bytes) {
  const power = bytes < 1024 ? 0 : Math.floor(Math.log2(bytes) / 10);
  return `${formatNumber(bytes / 1024 ** power, power ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][power]}`;
}

// Formats a latency in seconds: `0.4 ms`.
export const latency = (seconds) =>
  seconds < 1 ? inUnit(seconds * 1e3, 'millisecond', seconds < 0.01 ? 1 : 0) : inUnit(seconds, 'second', 1);

// Formats a duration in seconds, using its two largest units: `2 hr 10 min`.
export function duration(seconds) {
  const units = [['day', 86_400], ['hour', 3_600], ['minute', 60], ['second', 1]];
  const first = units.findIndex(([, length]) => seconds >= length || length === 1);
  const [unit, length] = units[first];
  const major = inUnit(Math.floor(seconds / length), unit);
  if (length === 1) return major;

  const [nextUnit, nextLength] = units[first + 1];
  const rest = Math.floor((seconds % length) / nextLength);
  return rest ? `${major} ${inUnit(rest, nextUnit)}` : major;
}

// Formats a timestamp in milliseconds, omitting the date if it is today.
export function time(ms) {
  const isToday = new Date(ms).toDateString() === new Date().toDateString();
  const options = { dateStyle: isToday ? undefined : 'medium', timeStyle: 'medium', hourCycle: 'h23' };
  return formatter('DateTimeFormat', options).format(ms);
}

// Formats a timestamp as hours and minutes.
export const clock = (ms) => formatter('DateTimeFormat', { timeStyle: 'short', hourCycle: 'h23' }).format(ms);

// Formats the author of a change.
export const authorOf = ({ type = 'unknown', name } = {}) =>
  type === 'user' ? displayKey(nameOf(name)) : t(`author.${type}`);

// Quotes a name as one shell word, with hex escapes if it is not printable. Backslashes stay outside the quotes, where
// fish treats them as other shells do.
export function shellQuote(name) {
  const text = displayKey(name);
  if (/^[\w@%+=:,./][\w@%+=:,./-]*$/.test(text)) return text;
  if (decodeKey(encodeURIComponent(text)) === decodeKey(name)) return `'${text.replace(/['\\]/g, "'\\$&'")}'`;
  return `$'${encodeKey(decodeKey(name)).replaceAll('%', '\\x')}'`;
}

// Components, styled in style.css.

// Returns the URL fragment of a screen, optionally for a key.
export const link = (screen, name = '', query = '') =>
  `#/${screen}${name && `/${name.replaceAll('%2F', '/')}`}${query && `?${query}`}`;

// Renders a symbol from icons.svg. Screen readers skip it, so it needs accompanying text.
export const icon = (name) =>
  s('svg.icon', { viewBox: '0 0 24 24', 'aria-hidden': true }, s('use', { href: `#i-${name}` }));

// Renders a status as icon and text: `ok`, `lead`, `warn`, `bad` or `quiet`.
export const badge = (kind, ...label) => h(`span.badge ${kind}`, icon(kind), h('span', label));

export const button = (label, props) => h('button', { type: 'button', ...props }, label);

export const iconButton = (name, label, onclick) => button(icon(name), { title: label, 'aria-label': label, onclick });

// Renders a screen's title, subtitle and action buttons.
export const header = (title, lead, ...actions) =>
  h(
    'header.head',
    h('div', h('h1', { tabindex: -1 }, title), lead && h('p.lead', lead)),
    actions.length > 0 && h('div.actions', actions),
  );

export const panel = (title, ...content) => h('section.panel', { key: title }, h('h2', title), content);

// Renders an empty state, with an explanation and actions.
export const empty = (title, detail, ...actions) => h('div.empty', h('h2', title), detail && h('p', detail), actions);

// Renders links to the ranges that the user may read. `prefixLink` returns the link for a prefix.
export function rangeLinks(ranges, prefixLink) {
  const rangeItem = ({ kind, start, end }) => {
    const first = encodeKey(start);
    const last = encodeKey(end);
    const ownLink = { key: link('keys', first), prefix: prefixLink(first) }[kind];
    const href = ownLink ?? link('keys', '', `start=${first}&end=${last}`);
    return h('li', h('a.name', { href }, displayKey(first), !ownLink && ` … ${displayKey(last)}`));
  };
  return h('div.ranges', h('p', t(ranges.length ? 'own.some' : 'own.none')), h('ul', ranges.map(rangeItem)));
}

// Renders `columns` (`[title, class]`) and `rows` (`{ key, cells }`). Explicit ARIA roles preserve the table semantics
// on phones, where rows become cards.
export function table(label, columns, rows) {
  const headerOf = ([title, kind]) => h('th', { role: 'columnheader', class: kind }, title);
  const cellOf = (cell, at) => h('td', { role: 'cell', class: columns[at][1], 'data-title': columns[at][0] }, cell);
  const rowOf = ({ key, cells }) => h('tr', { role: 'row', key }, cells.map(cellOf));

  return h(
    'table',
    { role: 'table', 'aria-label': label },
    h('thead', { role: 'rowgroup' }, h('tr', { role: 'row' }, columns.map(headerOf))),
    h('tbody', { role: 'rowgroup' }, rows.map(rowOf)),
  );
}

// Renders the line below a table that shows only `n` of `all` rows.
export const moreRows = (n, all, onclick) =>
  h('p', t('shown', { n: count(n), all: count(all) }), ' ', button(t('more'), { onclick }));

// Copies text through a selection, because `navigator.clipboard` is unavailable without TLS.
export function copy(text) {
  const focused = document.activeElement;
  // The textarea itself would normalize line endings.
  const oncopy = (event) => {
    event.clipboardData.setData('text/plain', text);
    event.preventDefault();
  };
  const area = h('textarea.away', { value: text, oncopy });
  (focused.closest('dialog[open]') ?? document.body).append(area);
  area.select();
  const ok = document.execCommand('copy');

  area.remove();
  focused.focus();
  toast(t(ok ? 'copied' : 'uncopied'), ok ? 'ok' : 'bad');
}

// Marks the place in a `kvorum` client command where `code` inserts the option that selects this cluster.
export const TARGET = '\0';

function targetOption() {
  const { name, endpoints } = session.cluster;
  if (name) return `--context ${shellQuote(nameOf(name))}`;

  // Until the members are known, the page's own node stands for them.
  return `--endpoints ${shellQuote(nameOf(endpoints.join(',') || location.host))}`;
}

sessionEvents.addEventListener('cluster', () => {
  for (const node of document.querySelectorAll('.target')) update(node, targetOption());
});

// Renders a code block with a copy button.
export const code = (text) =>
  h(
    'div.code',
    h('pre', { tabindex: 0 }, text.split(TARGET).map((part, at) => [at > 0 && h('span.target', targetOption()), part])),
    iconButton('copy', t('copy'), ({ currentTarget }) => copy(currentTarget.previousSibling.textContent)),
  );

// Renders the `kvorum undo` command for a prefix. A shell would truncate the prefix at a NUL byte, and so widen it.
export function undoCommand(label, prefix, options) {
  const key = decodeKey(prefix);
  const word = shellQuote(prefix);
  if (key.includes('\0')) return h('p', t('nul'));
  if (key && !key.endsWith('/')) options += ' --prefix';

  // A prefix that starts with a dash would be taken for an option, unless it follows `--`.
  const args = key[0] === '-' ? `${options} ${TARGET} -- ${word}` : `${word} ${options} ${TARGET}`;
  return [h('p', label), code(`kvorum undo ${args}`)];
}

// A modal dialog covers everything outside it, so notifications go into the topmost one.
const toastArea = () => [...document.querySelectorAll('.toasts:not(dialog:not([open]) *)')].at(-1);

// Shows a notification for a few seconds; `bad` ones stay longer.
export function toast(label, kind = 'quiet') {
  const node = h('p', badge(kind, label));
  toastArea().append(node);
  setTimeout(() => node.remove(), kind === 'bad' ? 15_000 : 5_000);
}

// Renders an input for names and keys, without autocorrection.
export const input = (props) =>
  h('input', { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false', ...props });

// Renders a labelled control. `control` is an element, or the props of an input.
export const field = (label, control, hint) =>
  h('label.field', h('span', label), control instanceof Node ? control : input(control), hint && h('small', hint));

// Actions, forms and dialogs. An action returns an error message, if any, and runs once at a time.

const isPending = (node) => node.hasAttribute('aria-busy');

// Runs the action of a button or form, and returns its error message. The control is marked instead of disabled,
// because a disabled one loses the focus.
async function perform(node, action) {
  node.setAttribute('aria-busy', true);
  try {
    return await action();
  } catch (error) {
    // An error of the API is a plain object. Any other is a bug.
    if (error instanceof Error) console.error(error);
    return explain(error);
  } finally {
    node.removeAttribute('aria-busy');
  }
}

// The second click of a double click can arrive after the action has finished, or hit a button that has just appeared.
const isRepeatedClick = (event) => event.detail > 1;

// Renders a button that makes a change, or opens the dialog for one. A failure is shown as a notification.
export function actionButton(label, action, props) {
  async function onclick(event) {
    if (isRepeatedClick(event) || isPending(event.currentTarget)) return;
    const errorText = await perform(event.currentTarget, action);
    if (errorText) toast(errorText, 'bad');
  }
  return button(label, { ...props, onclick });
}

// Renders a form whose submit button is labelled `verb`; `kind` is `bad` for irreversible actions. The action `submit`
// receives the values by name.
export function form(verb, submit, fields, kind = 'main') {
  const errorLine = h('p.error', { role: 'alert' });

  async function onsubmit(event) {
    event.preventDefault();
    if (isPending(node)) return;
    errorLine.textContent = '';
    const errorText = await perform(node, () => submit(Object.fromEntries(new FormData(node))));
    errorLine.textContent = errorText ?? '';
    if (errorText && !node.isConnected) toast(errorText, 'bad');
  }

  // A write cannot be recalled, so its dialog stays open until the result is known.
  function cancel() {
    const parent = node.closest('dialog');
    if (parent.isGuarded && isPending(node)) errorLine.textContent = t('dialog.pending');
    else parent.close();
  }

  const cancelButton = button(t('cancel'), { class: 'cancel', onclick: cancel });
  const actions = h('div.actions', cancelButton, h('button', { class: kind }, verb));
  const node = h('form', { method: 'post', onsubmit }, fields, errorLine, actions);
  return node;
}

// Opens a modal dialog. `node.closed` resolves to the value passed to `node.close`, or to '' if the user cancels. While
// its form is edited or pending, leaving the page needs a confirmation, unless `node.isGuarded` is cleared.
export function dialog(title, ...content) {
  const node = h('dialog', { 'aria-label': title }, h('h2', title), content, h('div.toasts', { role: 'status' }));
  const entries = () =>
    JSON.stringify(Array.from(node.querySelectorAll('input, select, textarea'), (one) => [one.value, one.checked]));
  const initial = entries();
  const isWriting = () => node.isGuarded && node.querySelector('form[aria-busy]') !== null;

  node.isGuarded = node.querySelector('form') !== null;
  node.hasUnsavedWork = () => isWriting() || (node.isGuarded && entries() !== initial);

  // An accidental Escape must not discard a long text. Browsers allow only one `cancel` in a row to be prevented.
  node.oncancel = (event) => {
    if (isWriting() || (node.querySelector('textarea') && node.hasUnsavedWork())) event.preventDefault();
  };
  node.onkeydown = (event) => {
    if (event.key === 'Escape') node.oncancel(event);
  };

  // Text that is typed during a write would be lost when the dialog closes.
  node.onbeforeinput = (event) => {
    if (isWriting()) event.preventDefault();
  };

  const dropRepeatedClick = (event) => {
    if (!isRepeatedClick(event) || !event.target.closest('.actions')) return;
    event.preventDefault();
    event.stopPropagation();
  };
  node.addEventListener('click', dropRepeatedClick, { capture: true });

  node.closed = new Promise((resolve) => {
    node.onclose = () => {
      toastArea().append(...node.querySelectorAll('.toasts > *'));
      node.remove();
      resolve(node.returnValue);
    };
  });
  document.body.append(node);
  node.showModal();
  return node;
}

// Asks for a confirmation, and then runs `action`, if given. The dialog stays open while that is pending, and if it
// fails. Returns whether the user confirmed and the action succeeded.
export async function confirmDialog(title, detail, verb, kind, action) {
  const submit = async () => (await action?.()) || node.close('yes');
  const node = dialog(title, h('p', detail), form(verb, submit, [], kind));
  return (await node.closed) === 'yes';
}

const unsavedDialogs = () => [...document.querySelectorAll('dialog[open]')].filter((node) => node.hasUnsavedWork());

window.addEventListener('beforeunload', (event) => {
  if (unsavedDialogs().length) event.preventDefault();
});

let isAskingToLeave = false;
// Back cannot be prevented, so this restores the URL before the router sees it, and goes back again if the user agrees.
window.addEventListener('hashchange', async (event) => {
  const unsaved = unsavedDialogs();
  if (!unsaved.length) return;
  event.stopImmediatePropagation();
  history.pushState(null, '', event.oldURL);
  if (isAskingToLeave) return;

  isAskingToLeave = true;
  const isSent = unsaved.some((node) => node.querySelector('form[aria-busy]'));
  const detail = t(isSent ? 'dialog.sent' : 'dialog.unsaved');
  const mayLeave = await confirmDialog(t('dialog.ask'), detail, t('dialog.leave'), 'bad');
  isAskingToLeave = false;
  if (!mayLeave) return;

  for (const node of unsaved) node.close();
  history.back();
});
