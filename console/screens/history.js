// A key's versions, two side by side. Either can be put back if the key is unchanged. Without a key: `undo.js`.

import { changes, get, nameOf, session, shown } from '../api.js';
import { button, field, h, head, input, link, sure, time, toast, update } from '../dom.js';
import { overview } from '../undo.js';
import { ask, bytesAt, compare, put } from '../value.js';
import { add, explain, t } from '../i18n.js';

add('past.', {
  with: ['Compare with', '对比版本'],
  nothing: ['No earlier version', '没有更早的版本'],
  key: ['Look up a key', '查找键'],
  none: ['This key has no history.', '该键没有历史。'],
  undo: ['Restore this version', '恢复此版本'],
  restore: ['Restore', '恢复'],
  leased: ['This key had a lease and may be a lock that was released. If you restore it, the program that owns the lease holds the lock again, or waits for it.', '该键曾带有租约，可能是已释放的锁。恢复后，租约所属的程序将再次持有或等待该锁。'],
  ended: ['The lease of this key has ended. The key comes back without one and never expires; if it is a lock, no program can take that lock.', '该键的租约已结束。恢复后不带租约，不会过期；如果它是锁，任何程序都无法再获得该锁。'],
});

const titleOf = ({ revision, type, version, time_ms: ms }) =>
  `${t('revision', { revision })} · ${t(type === 'delete' ? 'deleted' : version === 1 ? 'created' : 'changed')}${ms ? ` · ${time(ms)}` : ''}`;

export function show(place, { root, title, signal, keys }) {
  // The listed versions, newest first, the two that are compared, and their values.
  let [name, versions, now, old, held] = [];
  const search = input({ type: 'search', onchange: () => location.assign(link('history', nameOf(search.value))) });
  // Ends the work for an address once there is another.
  let over = new AbortController();
  const [list, both] = [h('div'), h('div')];
  root.append(head(t('place.history')), field(t('past.key'), search), list, both);

  async function read(query) {
    const { data, error } = await ask('GET', 'history', name, query, { signal });
    if (error && !signal.aborted) update(both, h('p.wrong', { role: 'alert' }, explain(error)));
    return data;
  }

  // load reads the versions before a revision, or all anew.
  async function load(before) {
    const asked = name;
    const data = await read(`keys_only=true${before ? `&before=${before}` : ''}`);
    if (!data || asked !== name) return;
    versions = before ? [...versions, ...data.versions] : data.versions;
    versions.goOn = data.more;
    if (before) draw();
    else if (versions.length) choose(versions[0]);
    else update(both, h('p', t('past.none')));
  }

  function draw() {
    const pick = (words, size, chosen, act, ...others) => field(words, h('select', {
      size, onchange: ({ target }) => act(versions[target.selectedIndex] ?? null),
    }, versions.map((version) => h('option', { selected: version === chosen }, titleOf(version))), others));
    // Each stands above its side of the comparison.
    update(list, h('div.pair',
      pick(t('past.with'), null, old, (version) => choose(now, version), h('option', { selected: !old }, t('past.nothing'))),
      h('div', pick(t('value.versions'), Math.max(2, Math.min(8, versions.length)), now, (version) => choose(version)),
        versions.goOn && button(t('more'), { onclick: () => load(versions.at(-1).revision) }))));
  }

  // choose compares a version with the one before it, or with another.
  async function choose(version, other) {
    if (other === undefined && versions.goOn && version === versions.at(-1)) await load(version.revision);
    [now, old] = [version, other === undefined ? versions[versions.indexOf(version) + 1] : other];
    const chosen = [old, now];
    draw();
    // Its buttons restore the versions chosen before.
    both.querySelector('.diff')?.setAttribute('inert', '');
    // The last version up to a revision is that of this revision, also if it is compacted since.
    const values = await Promise.all(chosen.map(async (one) =>
      one && (held.get(one) ?? (await read(`limit=1&before=${one.revision + 1}`))?.versions[0])));
    if (chosen[0] !== old || chosen[1] !== now || chosen.some((one, at) => one && !values[at])) return;
    held = new Map(chosen.map((one, at) => [one, values[at]]));
    compareBoth();
  }

  function compareBoth() {
    if (!held.has(now)) return;
    // Its parts come later and must not mix with another's.
    both.replaceChildren(compare(...[old, now].map((version) => {
      const bytes = bytesAt(held.get(version) || undefined);
      return [session.writing && bytes && version !== versions[0]
        && button(t('past.undo'), { onclick: () => undo(version, bytes) }), bytes];
    })));
  }

  async function undo({ lease }, bytes) {
    const [key, [newest]] = [name, versions];
    const known = newest.type === 'put' ? newest : { revision: 0, lease };
    if (known !== newest && lease) {
      const isEnded = (await get(`/v1/leases/${lease}`)).error?.code === 'lease_not_found';
      if (!(await sure(t('past.undo'), t(isEnded ? 'past.ended' : 'past.leased'), t('past.restore'), 'bad'))) return;
      if (isEnded) known.lease = null;
    }
    const { stays, wrong } = await put(key, bytes, known);
    if (wrong) toast(wrong, 'bad');
    else if (stays === 'yours') toast(t('value.saved'), 'ok');
    if (stays) load();
  }

  function move(next) {
    over.abort();
    [place, over] = [next, new AbortController()];
    [name, versions, now, old, held] = [next.rest, [], null, null, new Map()];
    search.value = shown(name);
    title(shown(name) || t('place.history'));
    update(list);
    both.replaceChildren(...(name ? [] : overview(next, AbortSignal.any([signal, over.signal]), () => move(place))));
    if (name) load();
  }

  changes.addEventListener('session', compareBoth, { signal });
  keys.r = [t('reload'), () => (name ? load() : move(place))];
  move(place);
  return { move };
}
