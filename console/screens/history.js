// History screen: a diff of two versions of a key, with compare-and-swap restore. Without a key, see `undo.js`.

import { displayKey, parseName, session, sessionEvents } from '../api.js';
import { kindOf } from '../change_list.js';
import {
  actionButton, authorOf, button, confirmDialog, dialog, field, h, header, input, link, time, toast, update,
} from '../dom.js';
import { overview } from '../undo.js';
import { compare, detectFormat, exportButtons, keyRequest, sideTitle, valueBytes, valueView } from '../value.js';
import { leaseToOverwrite, put } from '../write.js';
import { addTexts, explain, t } from '../i18n.js';

addTexts('history.', {
  with: ['Compare with', '对比版本'],
  nothing: ['No earlier version', '没有更早的版本'],
  key: ['Look up a key', '查找键'],
  none: ['This key has no history.', '该键没有历史。'],
  compacted: ['Revision {revision} has been compacted, so its value is no longer available.', '修订号 {revision} 已被压缩，其值已无法获取。'],
  undo: ['Restore revision {revision}', '恢复修订号 {revision}'],
  restore: ['Restore', '恢复'],
});

function titleOf(version) {
  const { revision, time_ms: ms, author } = version;
  const parts = [
    t('revision', { revision }),
    t(kindOf(version)),
    author && t('author.by', { author: authorOf(author) }),
    ms && time(ms),
  ];
  return parts.filter(Boolean).join(' · ');
}

// Opens a dialog with the whole value of a version.
function showValue(version, bytes) {
  const close = button(t('close'), { onclick: () => node.close() });
  const node = dialog(titleOf(version), valueView(bytes, detectFormat(bytes)), h('div.actions', close));
}

export function show(route, { root, title, signal, keys }) {
  // The key's name, and its listed versions, newest first.
  let name;
  let versions;
  // The two selected versions.
  let now;
  let old;
  // What the diff shows: `{ key, newest, values }`, with a value for each of the two versions.
  let shown;
  // Aborted on navigation.
  let controller = new AbortController();

  const search = input({ type: 'search', onchange: () => location.assign(link('history', parseName(search.value))) });
  const list = h('div');
  const diffView = h('div');
  root.append(header(t('screen.history')), field(t('history.key'), search), list, diffView);

  const read = (query) => keyRequest('GET', 'history', name, query, { signal });

  // Replaces the diff with a message.
  function showMessage(...content) {
    shown = null;
    diffView.replaceChildren(...content);
  }

  const showError = (error) =>
    showMessage(h('p.error', { role: 'alert' }, explain(error)), button(t('reload'), { onclick: () => load() }));

  // Loads the versions before a revision, or reloads from the newest.
  async function load(before) {
    const requested = name;
    const listed = versions;
    const { data, error } = await read(`keys_only=true${before ? `&before=${before}` : ''}`);
    // A page extends only the list for which it was requested.
    if (signal.aborted || requested !== name || (before && listed !== versions)) return;
    if (error) {
      showError(error);
      return;
    }

    versions = before ? [...versions, ...data.versions] : data.versions;
    versions.hasMore = data.more;
    if (before) {
      draw();
    } else if (versions.length) {
      await select(versions[0]);
    } else {
      update(list);
      showMessage(h('p', t('history.none')));
    }
  }

  // Renders a selector of versions, followed by the options `others`.
  function picker(label, size, selected, onSelect, ...others) {
    const onchange = ({ target }) => onSelect(versions[target.selectedIndex] ?? null);
    const options = versions.map((version) => h('option', { selected: version === selected }, titleOf(version)));
    return field(label, h('select', { size, onchange }, options, others));
  }

  function draw() {
    const nothing = h('option', { selected: !old }, t('history.nothing'));
    const oldPicker = picker(t('history.with'), null, old, (version) => select(now, version), nothing);
    const size = Math.max(2, Math.min(8, versions.length));
    const nowPicker = picker(t('value.versions'), size, now, (version) => select(version));
    const more = versions.hasMore && button(t('more'), { onclick: () => load(versions.at(-1).revision) });

    // Each selector sits above its side of the diff.
    update(list, h('div.pair', oldPicker, h('div', nowPicker, more)));
  }

  // Returns a version's value as `{ bytes }`, which are null for a deletion, or else `{ error }`.
  async function readValue(version) {
    if (version?.type !== 'put') return { bytes: null };
    if (shown?.values.has(version)) return { bytes: shown.values.get(version) };

    const { revision } = version;
    const { data, error } = await read(`limit=1&before=${revision + 1}`);
    if (error) return { error };
    if (data.versions[0]?.revision === revision) return { bytes: valueBytes(data.versions[0]) };
    return { error: { message: t('history.compacted', { revision }) } };
  }

  // Compares a version with `other`, or by default with its predecessor.
  async function select(version, other) {
    // Withdraw the old diff, whose button would restore a version that is no longer selected.
    now = version;
    diffView.querySelector('.diff')?.setAttribute('inert', '');

    // The predecessor of the last listed version is on the next page.
    const needsPage = () => other === undefined && versions.hasMore && version === versions.at(-1);
    if (needsPage()) await load(version.revision);
    if (now !== version || needsPage()) return;

    old = other === undefined ? versions[versions.indexOf(version) + 1] : other;
    const selected = [old, now];
    draw();

    const results = await Promise.all(selected.map(readValue));
    if (signal.aborted || selected[0] !== old || selected[1] !== now) return;
    const failure = results.findLast(({ error }) => error);
    if (failure) {
      showError(failure.error);
      return;
    }

    shown = { key: name, newest: versions[0], values: new Map(selected.map((one, at) => [one, results[at].bytes])) };
    renderDiff();
  }

  // Returns one side of the diff: its title with its buttons, its value and its lease.
  function sideOf(version, canRestore) {
    if (!version) return [sideTitle(t('history.nothing')), null];

    const { key, newest, values } = shown;
    const bytes = values.get(version);
    const restoreVersion = () => restore(key, version, bytes, newest);
    const actions = bytes && [
      canRestore && actionButton(t('history.undo', version), restoreVersion, { class: 'main' }),
      button(t('value.show'), { onclick: () => showValue(version, bytes) }),
      exportButtons(key, bytes),
    ];
    const group = actions && h('div.actions', { role: 'group', 'aria-label': t('revision', version) }, actions);
    return [[sideTitle(titleOf(version)), group], bytes, version.lease];
  }

  function renderDiff() {
    if (!shown?.values.has(now) || !shown.values.has(old)) return;

    // There is one Restore button: for the selected version or, if that is current or a deletion, for the other.
    const restorable = session.writing && [now, old].find((one) => one?.type === 'put' && one !== shown.newest);
    const oldSide = sideOf(old, old === restorable && old !== now);
    // Replace instead of patching: a diff renders incrementally, and must not mix with the previous one.
    diffView.replaceChildren(compare(oldSide, sideOf(now, now === restorable)));
  }

  // Writes the value of `version`, unless the key has changed since `newest`.
  async function restore(key, version, bytes, newest) {
    const revision = newest.type === 'delete' ? 0 : newest.revision;

    // Ask first if the key may be a released lock, or will not have the lease that the diff shows.
    const { lease, warning } = await leaseToOverwrite(version, { revision, lease: newest.lease });
    const label = t('history.undo', version);
    if (warning && !(await confirmDialog(label, warning, t('history.restore'), 'bad'))) return null;

    const { winner, errorText } = await put(key, bytes, { revision, lease });
    if (winner === 'yours') toast(t('value.saved'), 'ok');
    if (winner && key === name) await load();
    return errorText;
  }

  function navigate(next) {
    controller.abort();
    route = next;
    controller = new AbortController();
    name = next.rest;
    versions = [];
    now = null;
    old = null;
    shown = null;

    search.value = displayKey(name);
    title(displayKey(name) || t('screen.history'));
    update(list);
    if (name) {
      diffView.replaceChildren();
      load();
    } else {
      const stopped = AbortSignal.any([signal, controller.signal]);
      diffView.replaceChildren(...overview(next, stopped, () => navigate(route)));
    }
  }

  sessionEvents.addEventListener('session', renderDiff, { signal });
  keys.r = [t('reload'), () => (name ? load() : navigate(route))];
  navigate(route);
  return { navigate };
}
