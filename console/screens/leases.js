// Leases screen: leases, and the locks and elections built on their keys. A lease is refetched after half of its
// remaining TTL, because it may have been renewed.

import { displayKey, get, nameOf, poll, readableRanges, request, session } from '../api.js';
import {
  TARGET, badge, button, code, confirmDialog, count, duration, empty, field, h, header, link, panel, table, toast,
  update,
} from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';
import { preview } from './live.js';

const POLL_INTERVAL = 5_000;
// Leases loaded per page.
const PAGE_SIZE = 100;
// Locks read per request.
const BATCH_SIZE = 50;
// Keys kept per lease.
const MAX_KEYS = 100;
// Keys shown per row.
const SHOWN_KEYS = 5;

addTexts('lease.', {
  title: ['Leases and locks', '租约与锁'],
  all: ['{n} {n|lease|leases}', '{n} 个租约'],
  more: ['{n} more', '另有 {n} 个'],
  left: ['Time left', '剩余时间'],
  of: ['{left} of {ttl}', '{left} / {ttl}'],
  hidden: ['Keys that you cannot read', '无权读取的键'],
  revoke: ['Revoke', '撤销'],
  ask: ['Revoke lease {id}?', '撤销租约 {id}？'],
  bare: ['It has no keys.', '没有关联的键。'],
  takes: ['These keys will be deleted with it:', '以下键将随之删除：'],
  frees: ['This releases {names}.', '将释放 {names}。'],
  done: ['Lease {id} revoked', '租约 {id} 已撤销'],
  none: ['No leases', '没有租约'],
  yours: ['No leases on keys that you can read', '您有权读取的键没有租约'],
  own: ['Showing the leases of keys that you can read, among the first 1,000 keys of each range.', '仅显示您有权读取的键（每个范围的前 1,000 个）的租约。'],
  why: ['For example, a lock holds a lease while its command runs:', '持有锁的命令运行期间会有租约：'],
});
addTexts('lock.', {
  title: ['Locks and elections', '锁与选举'],
  holder: ['Holder', '持有者'],
  waiting: ['Waiters', '等待者'],
  lease: ['lease {id}', '租约 {id}'],
  stuck: ['This key has no lease, and blocks all waiters until it is deleted', '该键没有租约，删除前会一直阻塞其他等待者'],
});

const hexOf = (id) => BigInt(id).toString(16);

// Returns a lock's key range as JSON, if `key` has the form of a lock key: `NAME/` and the lease ID in hex.
function lockOf({ key, key_base64: base64 }, id) {
  const text = key ?? atob(base64);
  const end = hexOf(id);
  const prefix = text.slice(0, -end.length);
  return text.endsWith(`/${end}`) && JSON.stringify(base64 ? { prefix_base64: btoa(prefix) } : { prefix });
}

const keyLink = (name, label = displayKey(name)) => h('a', { href: link('keys', name) }, label);
const more = (n) => n > 0 && h('small', t('lease.more', { n: count(n) }));
const list = (items, all) => [h('ul', items.map((item) => h('li', item))), more(all - items.length)];

// Labels a holder or waiter by its key's value (set by elections and `kvorum lock`), or else by its lease.
function contenderLink({ name, lease, label }) {
  if (label) return keyLink(name, label);
  if (lease) return keyLink(name, t('lock.lease', { id: lease }));
  return keyLink(name);
}

// Describes a lock, given its key range and the keys in it, in order of creation.
function describeLock({ prefix: key, prefix_base64: base64 }, { items, count: n }) {
  const name = displayKey(nameOf({ key, key_base64: base64 })).slice(0, -1);
  const contenders = items.map((item) => ({
    name: nameOf(item),
    lease: item.lease,
    revision: item.create_revision,
    label: preview(item)[0],
  }));
  return { n, name, contenders, searchText: [name, ...contenders.map(({ lease }) => lease)].join('\n') };
}

// Explains what revoking a lease does: it deletes the lease's keys, and releases the locks `held`.
function revocationWarning({ n, names }, held) {
  if (n === 0) return t('lease.bare');
  const keys = n === null ? [' ', t('lease.hidden')] : names.map((name) => [h('br'), h('code', displayKey(name))]);
  return [
    t('lease.takes'),
    keys,
    ' ',
    more(n - names.length),
    held.length > 0 && [h('br'), t('lease.frees', { names: held.join(', ') })],
  ];
}

export function show(route, { root, signal, title }) {
  title(t('lease.title'));

  // Leases by ID, in order of discovery, so that rows do not move while the user reads them.
  const leases = new Map();
  let locks = [];
  let all = null;
  let limit = PAGE_SIZE;
  // The time at which the leases are listed again.
  let next = 0;
  let lastError = null;
  let text = displayKey(route.rest);

  async function fetchLease(id) {
    // A user who may not read the lease's keys may still see its TTL.
    const path = `/v1/leases/${id}`;
    let { data, error } = await get(`${path}?keys=true`, { signal });
    if (error?.code === 'permission_denied') ({ data, error } = await get(path, { signal }));
    if (error?.code === 'lease_not_found') leases.delete(id);
    if (!data) return;

    const { ttl, granted_ttl: grantedTtl, keys = [] } = data;
    const now = Date.now();
    const names = keys.slice(0, MAX_KEYS).map(nameOf);
    leases.set(id, {
      id,
      names,
      grantedTtl,
      expiresAt: now + 1e3 * ttl,
      refreshAt: now + Math.max(POLL_INTERVAL, 500 * ttl),
      n: data.keys ? keys.length : null,
      locks: keys.map((key) => lockOf(key, id)).filter(Boolean),
      searchText: [id, hexOf(id), ...names.map(displayKey)].join('\n'),
    });
  }

  // Loads each lock's holder (the key created first) and waiters.
  async function fetchLocks() {
    const found = [...new Set([...leases.values()].flatMap((lease) => lease.locks))].map((range) => JSON.parse(range));

    const read = [];
    for (let from = 0; from < found.length; from += BATCH_SIZE) {
      const batch = found.slice(from, from + BATCH_SIZE);
      const then = batch.map((range) => ({ get: { ...range, sort_by: 'create_revision', limit: SHOWN_KEYS + 1 } }));
      const { data, error } = await request('POST', '/v1/txn', { signal, reads: true, body: { then } });
      lastError ??= error;
      for (const [at, result] of (data?.results ?? []).entries()) {
        if (result.get.count) read.push(describeLock(batch[at], result.get));
      }
    }
    locks = read;
  }

  function readRange({ kind, start, end }) {
    const range =
      kind === 'key'
        ? { key_base64: btoa(start) }
        : { start_base64: btoa(start), end_base64: end ? btoa(end) : undefined };
    const then = [{ get: { ...range, keys_only: true, limit: 1_000 } }];
    return request('POST', '/v1/txn', { signal, reads: true, body: { then } });
  }

  let isRestricted = false;

  // Finds leases through the readable keys, for a user who may not list leases.
  async function readableLeases() {
    const ranges = (await readableRanges(signal)) ?? [];
    const pages = await Promise.all(ranges.slice(0, BATCH_SIZE).map(readRange));

    const found = pages.flatMap(({ data }) => data?.results[0].get.items ?? []).map(({ lease }) => lease);
    const inUrl = route.rest.match(/^-?\d+$/) ?? [];
    return { data: { leases: [...found.filter(Boolean), ...inUrl] }, error: pages.find(({ error }) => error)?.error };
  }

  async function refresh() {
    const isDue = Date.now() >= next;
    if (isDue) {
      next = Date.now() + POLL_INTERVAL;
      const listed = await get('/v1/leases', { signal });
      isRestricted = listed.error?.code === 'permission_denied';
      const { data, error } = isRestricted ? await readableLeases() : listed;
      lastError = error;
      if (error) return;

      // Forget the leases that have ended, and load new ones up to the limit.
      const ids = new Set(data.leases.map(String));
      all = ids.size;
      for (const id of leases.keys()) if (!ids.has(id)) leases.delete(id);
      // The lease in the URL comes first.
      const fresh = [...ids]
        .filter((id) => !leases.has(id))
        .sort((id, other) => (other === route.rest) - (id === route.rest));
      await Promise.all(fresh.slice(0, Math.max(0, limit - leases.size)).map(fetchLease));
    }

    const stale = [...leases.values()].filter(({ refreshAt }) => Date.now() >= refreshAt);
    await Promise.all(stale.map(({ id }) => fetchLease(id)));
    if (isDue) await fetchLocks();
  }

  async function revoke(id) {
    // Refetch the lease, so that the user confirms with its current keys in view.
    await fetchLease(id);
    const lease = leases.get(id);
    if (!lease) return;
    const held = locks.filter(({ contenders }) => String(contenders[0].lease) === id).map(({ name }) => name);
    const detail = revocationWarning(lease, held);
    if (!(await confirmDialog(t('lease.ask', { id }), detail, t('lease.revoke'), 'bad'))) return;

    const { ok, error } = await request('DELETE', `/v1/leases/${id}`);
    toast(ok ? t('lease.done', { id }) : explain(error), ok ? 'ok' : 'bad');
    next = 0;
  }

  function ttlMeter(id) {
    const { expiresAt, grantedTtl } = leases.get(String(id)) ?? {};
    if (!expiresAt) return '–';
    const left = Math.max(0, (expiresAt - Date.now()) / 1e3);
    return [
      h('span.meter', { style: { '--part': `${(100 * left) / grantedTtl}%` } }),
      h('small', t('lease.of', { left: duration(left), ttl: duration(grantedTtl) })),
    ];
  }

  const lockRow = ({ name, n, contenders: [first, ...others] }) => ({
    key: name,
    cells: [
      h('strong', name),
      [contenderLink(first), h('small', t('revision', first)), !first.lease && badge('warn', t('lock.stuck'))],
      ttlMeter(first.lease),
      n > 1 ? list(others.map(contenderLink), n - 1) : '–',
    ],
  });

  function leaseRow({ id, names, n }) {
    const links = names.slice(0, SHOWN_KEYS).map((name) => keyLink(name));
    const cells = [
      [h('strong', id), h('small', h('code', `0x${hexOf(id)}`))],
      ttlMeter(id),
      n === null ? t('lease.hidden') : list(links, n),
    ];
    if (session.writing) {
      cells.push(button(t('lease.revoke'), { 'aria-label': t('lease.ask', { id }), onclick: () => revoke(id) }));
    }
    return { key: id, cells };
  }

  const top = h('div');
  const content = h('div');

  function showMore() {
    limit += PAGE_SIZE;
    next = 0;
  }

  function draw() {
    const lead = isRestricted ? t('lease.own') : all > 0 && t('lease.all', { n: all });
    update(
      top,
      header(t('lease.title'), lead),
      h('p', { role: 'status' }, lastError && badge('bad', explain(lastError))),
    );

    const lockColumns = [
      [t('name'), 'name'],
      [t('lock.holder'), 'name'],
      [t('lease.left')],
      [t('lock.waiting'), 'name'],
    ];
    const leaseColumns = [[t('lease')], [t('lease.left')], [t('screen.keys'), 'name']];
    if (session.writing) leaseColumns.push([t('lease.revoke')]);

    const section = (label, columns, rows) => rows.length > 0 && panel(label, table(label, columns, rows));
    const matches = ({ searchText }) => searchText.toLowerCase().includes(text.toLowerCase());
    const left = all - leases.size;
    update(
      content,
      all === 0
        && empty(
          t(isRestricted ? 'lease.yours' : 'lease.none'),
          t('lease.why'),
          code(`kvorum lock NAME ${TARGET} -- COMMAND`),
        ),
      section(t('lock.title'), lockColumns, locks.filter(matches).map(lockRow)),
      section(t('screen.leases'), leaseColumns, [...leases.values()].filter(matches).map(leaseRow)),
      left > 0 && button(t('more'), { onclick: showMore }),
    );
  }

  function changeSearch({ target }) {
    text = target.value;
    draw();
  }

  root.append(top, field(t('search'), { type: 'search', value: text, oninput: changeSearch }), content);

  // Drawing has its own timer, so that the remaining times count down even while a refresh waits.
  poll(1_000, signal, draw);
  poll(1_000, signal, async () => {
    await refresh();
    if (!signal.aborted) draw();
  });
}
