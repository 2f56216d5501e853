// History screen: a diff of two versions of a key, with compare-and-swap restore. Without a key, see `undo.js`.

import { displayKey, get, nameOf, session, sessionEvents } from '../api.js';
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

const titleOf = ({ revision, type, version, time_ms: ms, author }) => [t('revision', { revision }),
  t(type === 'delete' ? 'deleted' : version === 1 ? 'created' : 'changed'), author && t('author.by', { author: authorOf(author) }), ms && time(ms),
].filter(Boolean).join(' · ');

export function show(route, { root, title, signal, keys }) {
  // The listed versions (newest first), the two being compared, and their values.
  let [name, versions, now, old, cache] = [];
  const search = input({ type: 'search', onchange: () => location.assign(link('history', nameOf(search.value))) });
  // Aborted on navigation.
  let controller = new AbortController();
  const [list, diffView] = [h('div'), h('div')];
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

  function draw() {
    const pick = (label, size, selected, onSelect, ...others) => field(label, h('select', {
      size, onchange: ({ target }) => onSelect(versions[target.selectedIndex] ?? null),
    }, versions.map((version) => h('option', { selected: version === selected }, titleOf(version))), others));
    // Each selector sits above its side of the diff.
    update(list, h('div.pair',
      pick(t('history.with'), null, old, (version) => select(now, version), h('option', { selected: !old }, t('history.nothing'))),
      h('div', pick(t('value.versions'), Math.max(2, Math.min(8, versions.length)), now, (version) => select(version)),
        versions.hasMore && button(t('more'), { onclick: () => load(versions.at(-1).revision) }))));
  }

  // Compares a version with `other`, or by default with its predecessor.
  async function select(version, other) {
    if (other === undefined && versions.hasMore && version === versions.at(-1)) await load(version.revision);
    [now, old] = [version, other === undefined ? versions[versions.indexOf(version) + 1] : other];
    const selected = [old, now];
    draw();
    // Disable the old diff, whose buttons would restore the previously selected versions.
    diffView.querySelector('.diff')?.setAttribute('inert', '');
    // The newest version up to a revision is the one at that revision, even after a compaction.
    const values = await Promise.all(selected.map(async (one) =>
      one && (cache.get(one) ?? (await read(`limit=1&before=${one.revision + 1}`))?.versions[0])));
    if (selected[0] !== old || selected[1] !== now || selected.some((one, at) => one && !values[at])) return;
    cache = new Map(selected.map((one, at) => [one, values[at]]));
    renderDiff();
  }

  function renderDiff() {
    if (!cache.has(now)) return;
    // Replace instead of patching: a diff renders incrementally, and must not mix with the previous one.
    diffView.replaceChildren(compare(...[old, now].map((version) => {
      const bytes = valueBytes(cache.get(version) || undefined);
      return [session.writing && bytes && version !== versions[0]
        && button(t('history.undo'), { onclick: () => restore(version, bytes) }), bytes];
    })));
  }

  async function restore({ lease }, bytes) {
    const [key, [newest]] = [name, versions];
    const expected = newest.type === 'put' ? newest : { revision: 0, lease };
    if (expected !== newest && lease) {
      const isExpired = (await get(`/v1/leases/${lease}`)).error?.code === 'lease_not_found';
      if (!(await confirmDialog(t('history.undo'), t(isExpired ? 'history.ended' : 'history.leased'), t('history.restore'), 'bad'))) return;
      if (isExpired) expected.lease = null;
    }
    const { winner, errorText } = await put(key, bytes, expected);
    if (errorText) toast(errorText, 'bad');
    else if (winner === 'yours') toast(t('value.saved'), 'ok');
    if (winner) load();
  }

  function navigate(next) {
    controller.abort();
    [route, controller] = [next, new AbortController()];
    [name, versions, now, old, cache] = [next.rest, [], null, null, new Map()];
    search.value = displayKey(name);
    title(displayKey(name) || t('screen.history'));
    update(list);
    diffView.replaceChildren(...(name ? [] : overview(next, AbortSignal.any([signal, controller.signal]), () => navigate(route))));
    if (name) load();
  }

  sessionEvents.addEventListener('session', renderDiff, { signal });
  keys.r = [t('reload'), () => (name ? load() : navigate(route))];
  navigate(route);
  return { navigate };
}
