// History screen: a diff of two versions of a key, with compare-and-swap restore. Without a key, see `undo.js`.

import { displayKey, get, parseName, session, sessionEvents } from '../api.js';
import { authorOf, button, confirmDialog, field, h, header, input, link, time, toast, update } from '../dom.js';
import { overview } from '../undo.js';
import { compare, keyRequest, put, valueBytes } from '../value.js';
import { addTexts, explain, t } from '../i18n.js';

addTexts('history.', {
  with: ['Compare with', '对比版本'],
  nothing: ['No earlier version', '没有更早的版本'],
  key: ['Look up a key', '查找键'],
  none: ['This key has no history.', '该键没有历史。'],
  undo: ['Restore this version', '恢复此版本'],
  restore: ['Restore', '恢复'],
  leased: ['This key had a lease and may be a lock that was released. If you restore it, the client that owns the lease holds the lock again, or waits for it.', '该键曾带有租约，可能是已释放的锁。恢复后，租约所属的客户端将再次持有或等待该锁。'],
  ended: ['The lease of this key has expired. The key will be restored without a lease and never expire; if it is a lock, no client can acquire it.', '该键的租约已过期。恢复后不带租约，永不过期；如果它是锁，任何客户端都无法再获取该锁。'],
});

function kindOf({ type, version }) {
  if (type === 'delete') return 'deleted';
  return version === 1 ? 'created' : 'changed';
}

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

export function show(route, { root, title, signal, keys }) {
  // The key's name, and its listed versions, newest first.
  let name;
  let versions;
  // The two versions being compared, and their values.
  let now;
  let old;
  let cache;
  // Aborted on navigation.
  let controller = new AbortController();

  const search = input({ type: 'search', onchange: () => location.assign(link('history', parseName(search.value))) });
  const list = h('div');
  const diffView = h('div');
  root.append(header(t('screen.history')), field(t('history.key'), search), list, diffView);

  async function read(query) {
    const { data, error } = await keyRequest('GET', 'history', name, query, { signal });
    if (error && !signal.aborted) update(diffView, h('p.error', { role: 'alert' }, explain(error)));
    return data;
  }

  // Loads the versions before a revision, or reloads from the newest.
  async function load(before) {
    const requested = name;
    const data = await read(`keys_only=true${before ? `&before=${before}` : ''}`);
    if (!data || requested !== name) return;

    versions = before ? [...versions, ...data.versions] : data.versions;
    versions.hasMore = data.more;
    if (before) draw();
    else if (versions.length) select(versions[0]);
    else update(diffView, h('p', t('history.none')));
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

  // Compares a version with `other`, or by default with its predecessor.
  async function select(version, other) {
    // The predecessor of the last listed version is on the next page.
    if (other === undefined && versions.hasMore && version === versions.at(-1)) await load(version.revision);
    now = version;
    old = other === undefined ? versions[versions.indexOf(version) + 1] : other;
    const selected = [old, now];
    draw();

    // Disable the old diff, whose buttons would restore the previously selected versions.
    diffView.querySelector('.diff')?.setAttribute('inert', '');

    // The newest version up to a revision is the one at that revision, even after a compaction.
    const values = await Promise.all(
      selected.map(
        async (one) => one && (cache.get(one) ?? (await read(`limit=1&before=${one.revision + 1}`))?.versions[0]),
      ),
    );

    const isSuperseded = selected[0] !== old || selected[1] !== now;
    const hasFailed = selected.some((one, at) => one && !values[at]);
    if (isSuperseded || hasFailed) return;
    cache = new Map(selected.map((one, at) => [one, values[at]]));
    renderDiff();
  }

  // Returns one side of the diff: the button that restores the version, if it can be restored, and its value.
  function sideOf(version) {
    const bytes = valueBytes(cache.get(version) || undefined);
    const canRestore = session.writing && bytes && version !== versions[0];
    return [canRestore && button(t('history.undo'), { onclick: () => restore(version, bytes) }), bytes];
  }

  function renderDiff() {
    if (!cache.has(now)) return;
    // Replace instead of patching: a diff renders incrementally, and must not mix with the previous one.
    diffView.replaceChildren(compare(sideOf(old), sideOf(now)));
  }

  async function restore({ lease }, bytes) {
    const key = name;
    const [newest] = versions;
    const expected = newest.type === 'put' ? newest : { revision: 0, lease };

    // A deleted key that had a lease may be a lock, so recreating it needs confirmation.
    if (expected !== newest && lease) {
      const isExpired = (await get(`/v1/leases/${lease}`)).error?.code === 'lease_not_found';
      const warning = t(isExpired ? 'history.ended' : 'history.leased');
      if (!(await confirmDialog(t('history.undo'), warning, t('history.restore'), 'bad'))) return;
      if (isExpired) expected.lease = null;
    }

    const { winner, errorText } = await put(key, bytes, expected);
    if (errorText) toast(errorText, 'bad');
    else if (winner === 'yours') toast(t('value.saved'), 'ok');
    if (winner) load();
  }

  function navigate(next) {
    controller.abort();
    route = next;
    controller = new AbortController();
    name = next.rest;
    versions = [];
    now = null;
    old = null;
    cache = new Map();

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
