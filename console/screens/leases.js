// Leases screen: leases, and the locks and elections built on their keys.

import { displayKey, poll, request, session } from '../api.js';
import {
  TARGET, actionButton, badge, button, code, confirmDialog, count, duration, empty, field, h, header, link, moreRows,
  panel, table, toast, update,
} from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';
import { LeaseList, hexOf, lockName } from '../lease_list.js';

const POLL_INTERVAL = 5_000;
// Rows of each table at first, and added by each "Show more".
const PAGE_SIZE = 100;
// Leases whose keys are read in each round, besides those on the screen.
const READS_PER_ROUND = 200;
// Keys shown before a revocation.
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
  own: ['Leases with keys that you cannot read are omitted. You can look one up by its ID.', '含有您无权读取的键的租约未列出，可按 ID 查找。'],
  cut: ['There are more leases. Only these {n} are listed and searched.', '还有更多租约。仅列出并搜索这 {n} 个。'],
  extend: ['Load more leases', '加载更多租约'],
  unread: [' · The keys and locks of {n} are not shown or searched yet', ' · 其中 {n} 个的键和锁尚未显示或搜索'],
  ended: ['Lease {id} has already ended', '租约 {id} 已结束'],
  unmatched: ['No lease or lock matches this search', '没有匹配的租约或锁'],
  why: ['For example, a lock holds a lease while its command runs:', '持有锁的命令运行期间会有租约：'],
});
addTexts('lock.', {
  title: ['Locks and elections', '锁与选举'],
  holder: ['Holder', '持有者'],
  waiting: ['Waiters', '等待者'],
  lease: ['lease {id}', '租约 {id}'],
  stuck: ['This key has no lease, and blocks all waiters until it is deleted', '该键没有租约，删除前会一直阻塞其他等待者'],
});

const keyLink = (name, label = displayKey(name)) => h('a', { href: link('keys', name) }, label);
const more = (n) => n > 0 && h('small', t('lease.more', { n: count(n) }));
const list = (items, all) => [h('ul', items.map((item) => h('li', item))), more(all - items.length)];

// Labels a holder or waiter by its key's value (set by elections and `kvorum lock`), or else by its lease.
function contenderLink({ name, lease, label }) {
  if (label) return keyLink(name, label);
  if (lease) return keyLink(name, t('lock.lease', { id: lease }));
  return keyLink(name);
}

// Explains what revoking a lease does: it deletes the lease's keys, and releases the locks `held`.
function revocationWarning({ names }, held) {
  if (names?.length === 0) return t('lease.bare');
  const keyLines = names?.slice(0, MAX_KEYS).map((name) => [h('br'), h('code', displayKey(name))]);
  return [
    t('lease.takes'),
    names ? [keyLines, ' ', more(names.length - MAX_KEYS)] : [' ', t('lease.hidden')],
    held.length > 0 && [h('br'), t('lease.frees', { names: held.map(lockName).join(', ') })],
  ];
}

const idCell = (id) => [h('strong', id), h('small', h('code', `0x${hexOf(id)}`))];

function ttlMeter({ expiresAt, grantedTtl } = {}) {
  if (!expiresAt) return '–';
  const left = Math.max(0, (expiresAt - Date.now()) / 1e3);
  return [
    h('span.meter', { style: { '--part': `${(100 * left) / grantedTtl}%` } }),
    h('small', t('lease.of', { left: duration(left), ttl: duration(grantedTtl) })),
  ];
}

export function show(route, { root, signal, title }) {
  title(t('lease.title'));

  const source = new LeaseList(signal);
  let limit = PAGE_SIZE;
  // The time at which the leases are listed again.
  let next = 0;
  let lastError = null;

  // The search text, and the revision from which on a lease's keys are recent enough for that search.
  let text = displayKey(route.rest).toLowerCase();
  let searchedAt = 1;

  const matchingLeases = () => [...source.leases.values()].filter(({ searchText }) => searchText.includes(text));

  // Returns the prefixes of the locks that match by their name, or by the lease of their holder or of a waiter.
  function matchingLocks() {
    const locksOf = ({ id, locks }) =>
      locks.filter((prefix) => `${id}\n0x${hexOf(id)}\n${displayKey(prefix)}`.toLowerCase().includes(text));
    return [...new Set(matchingLeases().flatMap(locksOf))];
  }

  // Returns the first error.
  async function refresh() {
    const isDue = Date.now() >= next;
    if (isDue) {
      next = Date.now() + POLL_INTERVAL;
      const error = await source.list(text);
      if (error) return error;
    } else if (lastError) {
      return lastError;
    }

    // Each round reads the leases on the screen, and a share of the others. A search does not wait for the next round.
    const others = source.unread(isDue ? source.revision : searchedAt).slice(0, READS_PER_ROUND);
    const shown = matchingLeases().slice(0, limit).filter(({ readAt }) => isDue || readAt === 0);
    const error = await source.readOutdated(isDue || text ? [...shown, ...others] : shown);

    const prefixes = matchingLocks().slice(0, limit);
    if (error || (!isDue && prefixes.every((prefix) => source.locks.has(prefix)))) return error;
    return source.readLocks(prefixes);
  }

  async function revoke(id) {
    // Read the lease and its locks again, so that the user confirms with their current state in view.
    const error = await source.read(id);
    if (error) return explain(error);
    const lease = source.leases.get(id);
    if (!lease) return t('lease.ended', { id });
    const held = await source.heldLocks(lease);
    if (signal.aborted) return;

    async function send() {
      const { error } = await request('DELETE', `/v1/leases/${id}`);
      next = 0;
      if (error && error.code !== 'lease_not_found') return explain(error);
      toast(t(error ? 'lease.ended' : 'lease.done', { id }), error ? 'quiet' : 'ok');
    }
    await confirmDialog(t('lease.ask', { id }), revocationWarning(lease, held), t('lease.revoke'), 'bad', send);
  }

  // The key replaces the button when a lock gets another holder, so that it does not keep the focus.
  const revokeButton = (id) =>
    actionButton(t('lease.revoke'), () => revoke(id), { key: id, 'aria-label': t('lease.ask', { id }) });

  function lockRow(prefix) {
    const { n, contenders: [first, ...others] } = source.locks.get(prefix);
    const id = first.lease && String(first.lease);
    const cells = [
      h('strong', lockName(prefix)),
      [contenderLink(first), h('small', t('revision', first)), !id && badge('warn', t('lock.stuck'))],
      id ? idCell(id) : '–',
      ttlMeter(source.leases.get(id)),
      n > 1 ? list(others.map(contenderLink), n - 1) : '–',
    ];
    if (session.writing) cells.push(id ? revokeButton(id) : '–');
    return { key: prefix, cells };
  }

  function keysCell(names) {
    if (!names) return t('lease.hidden');
    // The keys that match the search come first.
    const found = names.values().filter((name) => displayKey(name).toLowerCase().includes(text)).take(SHOWN_KEYS);
    const shown = [...new Set([...found, ...names.slice(0, SHOWN_KEYS)])].slice(0, SHOWN_KEYS);
    return list(shown.map((name) => keyLink(name)), names.length);
  }

  function leaseRow(lease) {
    const cells = [idCell(lease.id), ttlMeter(lease), keysCell(lease.names)];
    if (session.writing) cells.push(revokeButton(lease.id));
    return { key: lease.id, cells };
  }

  const top = h('div');
  const content = h('div');

  function showMore() {
    limit += PAGE_SIZE;
    draw();
  }

  function loadMore() {
    source.extend();
    next = 0;
  }

  // Renders a table with the first `rows` of `all`.
  function section(label, columns, rows, all) {
    if (!rows.length) return null;
    const actions = session.writing ? [[t('lease.revoke')]] : [];
    const rest = all > limit && moreRows(rows.length, all, showMore);
    return panel(label, table(label, [...columns, ...actions], rows), rest);
  }

  // Says which leases the listing leaves out.
  function omissions() {
    const cut = t('lease.cut', { n: count(source.leases.size) });
    return [
      source.isRestricted && h('p', t('lease.own')),
      source.isCut && h('p', cut, ' ', button(t('lease.extend'), { onclick: loadMore })),
    ];
  }

  function emptyView() {
    if (text) return empty(t('lease.unmatched'));
    const example = code(`kvorum lock NAME ${TARGET} -- COMMAND`);
    return empty(t(source.isRestricted ? 'lease.yours' : 'lease.none'), t('lease.why'), example);
  }

  function draw() {
    const { size } = source.leases;
    const unread = source.unread(searchedAt).length;
    const lead = size > 0 && [t('lease.all', { n: size }), unread > 0 && t('lease.unread', { n: count(unread) })];
    update(
      top,
      header(t('lease.title'), lead),
      h('p', { role: 'status' }, lastError && badge('bad', explain(lastError))),
    );

    const lockColumns = [
      [t('name'), 'name'],
      [t('lock.holder'), 'name'],
      [t('lease')],
      [t('lease.left')],
      [t('lock.waiting'), 'name'],
    ];
    const leaseColumns = [[t('lease')], [t('lease.left')], [t('screen.keys'), 'name']];

    const leases = matchingLeases();
    const prefixes = matchingLocks();
    const locks = prefixes.slice(0, limit).filter((prefix) => source.locks.get(prefix)?.n);
    update(
      content,
      h('div', omissions()),
      source.revision > 0 && !leases.length && !unread && emptyView(),
      section(t('lock.title'), lockColumns, locks.map(lockRow), prefixes.length),
      section(t('screen.leases'), leaseColumns, leases.slice(0, limit).map(leaseRow), leases.length),
    );
  }

  function changeSearch({ target }) {
    // Further typing narrows the same search, so the keys that it has read still count.
    if (!text) searchedAt = source.revision || 1;
    text = target.value.toLowerCase();
    draw();
  }

  const search = { type: 'search', value: displayKey(route.rest), oninput: changeSearch };
  root.append(top, field(t('search'), search), content);

  // Drawing has its own timer, so that the remaining times count down even while a refresh waits.
  poll(1_000, signal, draw);
  poll(1_000, signal, async () => {
    lastError = await refresh();
    if (!signal.aborted) draw();
  });
}
