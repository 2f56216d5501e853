// Leases, and the locks and elections that their keys stand for. A lease is asked for again when half of the time that
// was left is over, for it may have been renewed.

import { call, get, nameOf, poll, readable, session, shown } from '../api.js';
import { badge, button, code, count, empty, field, h, head, link, panel, span, sure, table, toast, update } from '../dom.js';
import { add, explain, t } from '../i18n.js';
import { preview } from './live.js';

// PAUSE is the time between two looks at what there is.
const PAUSE = 5_000;
// STEP leases are looked at, and as many more on demand. One call reads PART locks.
const [STEP, PART] = [100, 50];
// NAMED keys are kept of each lease, and FEW are shown in a row.
const [NAMED, FEW] = [100, 5];

add('lease.', {
  title: ['Leases and locks', '租约与锁'],
  all: ['{n} {n|lease|leases}', '{n} 个租约'],
  more: ['{n} more', '另有 {n} 个'],
  left: ['Time left', '剩余时间'],
  of: ['{left} of {ttl}', '{left} / {ttl}'],
  hidden: ['Keys that you may not read', '无权读取的键'],
  revoke: ['Revoke', '撤销'],
  ask: ['Revoke lease {id}?', '撤销租约 {id}？'],
  bare: ['It has no keys.', '没有关联的键。'],
  takes: ['These keys are deleted with it:', '以下键将随之删除：'],
  frees: ['This releases {names}.', '将释放 {names}。'],
  done: ['Lease {id} is revoked', '租约 {id} 已撤销'],
  none: ['No leases', '没有租约'],
  yours: ['No leases on the keys that you may read', '您有权读取的键没有租约'],
  own: ['You see the leases of keys that you may read, among the first 1,000 of each range.', '仅显示您有权读取的键（每个范围的前 1,000 个）的租约。'],
  why: ['A lock has one while its command runs:', '持有锁的命令运行期间会有租约：'],
});
add('lock.', {
  title: ['Locks and elections', '锁与选举'],
  holder: ['Held by', '持有者'],
  waiting: ['Waiting', '等待者'],
  lease: ['lease {id}', '租约 {id}'],
  stuck: ['This key has no lease, and blocks the others until it is deleted', '该键没有租约，删除前会一直阻塞其他等待者'],
});

const hexOf = (id) => BigInt(id).toString(16);

// lockOf gives the range of a lock, as JSON, if `key` is one of its keys: `NAME/` and their lease in hexadecimal.
function lockOf({ key, key_base64: base64 }, id) {
  const [text, end] = [key ?? atob(base64), hexOf(id)];
  const prefix = text.slice(0, -end.length);
  return text.endsWith(`/${end}`) && JSON.stringify(base64 ? { prefix_base64: btoa(prefix) } : { prefix });
}

const keyLink = (name, words = shown(name)) => h('a', { href: link('keys', name) }, words);
const more = (n) => n > 0 && h('small', t('lease.more', { n: count(n) }));
const list = (items, all) => [h('ul', items.map((item) => h('li', item))), more(all - items.length)];
// who names one that holds or waits by what its key says, as those of elections and of `kvorum lock` do, or by its lease.
const who = ({ name, lease, says }) => keyLink(name, says || (lease ? t('lock.lease', { id: lease }) : undefined));

export function show(place, { root, signal, title }) {
  title(t('lease.title'));
  // Leases by id, in the order in which they came: rows that move can't be read.
  const leases = new Map();
  let [locks, all, most, next, trouble, text] = [[], null, STEP, 0, null, shown(place.rest)];

  async function look(id) {
    const path = `/v1/leases/${id}`;
    let { data, error } = await get(`${path}?keys=true`, { signal });
    if (error?.code === 'permission_denied') ({ data, error } = await get(path, { signal }));
    if (error?.code === 'lease_not_found') leases.delete(id);
    if (!data) return;
    const { ttl, granted_ttl: whole, keys = [] } = data;
    const [now, names] = [Date.now(), keys.slice(0, NAMED).map(nameOf)];
    leases.set(id, {
      id, names, whole, ends: now + 1e3 * ttl, again: now + Math.max(PAUSE, 500 * ttl),
      n: data.keys ? keys.length : null, locks: keys.map((key) => lockOf(key, id)).filter(Boolean),
      words: [id, hexOf(id), ...names.map(shown)].join('\n'),
    });
  }

  // askLocks finds who holds each lock, the key that was created first, and who waits.
  async function askLocks() {
    const found = [...new Set([...leases.values()].flatMap((lease) => lease.locks))].map((range) => JSON.parse(range));
    const read = [];
    for (let from = 0; from < found.length; from += PART) {
      const part = found.slice(from, from + PART);
      const then = part.map((range) => ({ get: { ...range, sort_by: 'create_revision', limit: FEW + 1 } }));
      const { data, error } = await call('POST', '/v1/txn', { signal, reads: true, body: { then } });
      trouble ??= error;
      data?.results.forEach(({ get: { items, count: n } }, at) => {
        const { prefix: key, prefix_base64: base64 } = part[at];
        const name = shown(nameOf({ key, key_base64: base64 })).slice(0, -1);
        const rivals = items.map((item) =>
          ({ name: nameOf(item), lease: item.lease, revision: item.create_revision, says: preview(item)[0] }));
        if (n) read.push({ n, name, rivals, words: [name, ...rivals.map(({ lease }) => lease)].join('\n') });
      });
    }
    locks = read;
  }

  // ownLeases finds leases by the keys of a user who may not list them all.
  let isOwn = false;
  async function ownLeases() {
    const pages = await Promise.all(((await readable(signal)) ?? []).slice(0, PART).map(({ kind, start, end }) => {
      const range = kind === 'key' ? { key_base64: btoa(start) } : { start_base64: btoa(start), end_base64: end ? btoa(end) : undefined };
      return call('POST', '/v1/txn', { signal, reads: true, body: { then: [{ get: { ...range, keys_only: true, limit: 1_000 } }] } });
    }));
    const found = pages.flatMap(({ data }) => data?.results[0].get.items ?? []).map(({ lease }) => lease);
    return { data: { leases: [...found.filter(Boolean), ...(place.rest.match(/^-?\d+$/) ?? [])] }, error: pages.find(({ error }) => error)?.error };
  }

  async function refresh() {
    const isTime = Date.now() >= next;
    if (isTime) {
      next = Date.now() + PAUSE;
      const listed = await get('/v1/leases', { signal });
      isOwn = listed.error?.code === 'permission_denied';
      const { data, error } = isOwn ? await ownLeases() : listed;
      trouble = error;
      if (error) return;
      const ids = new Set(data.leases.map(String));
      all = ids.size;
      for (const id of leases.keys()) if (!ids.has(id)) leases.delete(id);
      // One that the address names comes first.
      const fresh = [...ids].filter((id) => !leases.has(id)).sort((id, other) => (other === place.rest) - (id === place.rest));
      await Promise.all(fresh.slice(0, Math.max(0, most - leases.size)).map(look));
    }
    await Promise.all([...leases.values()].filter(({ again }) => Date.now() >= again).map(({ id }) => look(id)));
    if (isTime) await askLocks();
  }

  async function revoke(id) {
    await look(id);
    const { n, names } = leases.get(id) ?? {};
    if (!names) return;
    const held = locks.filter(({ rivals }) => String(rivals[0].lease) === id).map(({ name }) => name);
    const why = n === 0 ? t('lease.bare') : [t('lease.takes'),
      n === null ? [' ', t('lease.hidden')] : names.map((name) => [h('br'), h('code', shown(name))]),
      ' ', more(n - names.length),
      held.length > 0 && [h('br'), t('lease.frees', { names: held.join(', ') })]];
    if (!(await sure(t('lease.ask', { id }), why, t('lease.revoke'), 'bad'))) return;
    const { ok, error } = await call('DELETE', `/v1/leases/${id}`);
    toast(ok ? t('lease.done', { id }) : explain(error), ok ? 'ok' : 'bad');
    next = 0;
  }

  function leftOf(id) {
    const { ends, whole } = leases.get(String(id)) ?? {};
    if (!ends) return '–';
    const left = Math.max(0, (ends - Date.now()) / 1e3);
    return [h('span.meter', { style: { '--part': `${(100 * left) / whole}%` } }),
      h('small', t('lease.of', { left: span(left), ttl: span(whole) }))];
  }

  const lockRow = ({ name, n, rivals: [first, ...others] }) => ({ key: name, cells: [
    h('strong', name),
    [who(first), h('small', t('revision', first)), !first.lease && badge('warn', t('lock.stuck'))],
    leftOf(first.lease),
    n > 1 ? list(others.map(who), n - 1) : '–',
  ] });

  const leaseRow = ({ id, names, n }) => ({ key: id, cells: [
    [h('strong', id), h('small', h('code', `0x${hexOf(id)}`))],
    leftOf(id),
    n === null ? t('lease.hidden') : list(names.slice(0, FEW).map((name) => keyLink(name)), n),
    ...(session.writing ? [button(t('lease.revoke'), { 'aria-label': t('lease.ask', { id }), onclick: () => revoke(id) })] : []),
  ] });

  const [top, content] = [h('div'), h('div')];

  function draw() {
    const part = (words, columns, rows) => rows.length > 0 && panel(words, table(words, columns, rows));
    const matches = ({ words }) => words.toLowerCase().includes(text.toLowerCase());
    const left = all - leases.size;
    update(top, head(t('lease.title'), isOwn ? t('lease.own') : all > 0 && t('lease.all', { n: all })),
      h('p', { role: 'status' }, trouble && badge('bad', explain(trouble))));
    update(content,
      all === 0 && empty(t(isOwn ? 'lease.yours' : 'lease.none'), t('lease.why'), code('kvorum lock NAME -- COMMAND')),
      part(t('lock.title'), [[t('name'), 'name'], [t('lock.holder'), 'name'], [t('lease.left')], [t('lock.waiting'), 'name']],
        locks.filter(matches).map(lockRow)),
      part(t('place.leases'), [[t('lease')], [t('lease.left')], [t('place.keys'), 'name'], [t('lease.revoke')]]
        .slice(0, session.writing ? 4 : 3), [...leases.values()].filter(matches).map(leaseRow)),
      left > 0 && button(t('more'), { onclick: () => {
        [most, next] = [most + STEP, 0];
      } }));
  }

  root.append(top, field(t('search'), { type: 'search', value: text, oninput: ({ target }) => {
    text = target.value;
    draw();
  } }), content);
  poll(1_000, signal, draw);
  poll(1_000, signal, async () => {
    await refresh();
    if (!signal.aborted) draw();
  });
}
