// Disk usage: the size of each entry on one level of the key tree and, for the top level, of the node's files.

import { decodeKey, displayKey, encodeKey, get, nameOf } from './api.js';
import { legend, stackedBar } from './chart.js';
import { button, count, h, link, size, table, update } from './dom.js';
import { addTexts, explain, t } from './i18n.js';

// Rows shown at a time.
const PAGE_ROWS = 100;
// The minimum interval between renderings during a scan, in milliseconds.
const DRAW_INTERVAL = 500;
const FIELDS = ['keys', 'bytes', 'history_bytes'];
const DISK_PARTS = ['state', 'history', 'garbage', 'log', 'snapshot'];

addTexts('usage.', {
  title: ['Sizes', '大小'],
  keys: ['Keys', '键数'],
  bytes: ['Live', '当前'],
  history_bytes: ['History', '历史'],
  total: ['Total', '合计'],
  largest: ['Largest first', '按大小排序'],
  live: ['Reading the live keys… {count} so far', '正在读取当前的键…已读取 {count} 个'],
  past: ['Reading the history… {percent}%', '正在读取历史… {percent}%'],
  note: ['Sizes are keys plus values, uncompressed.', '大小为键与值之和，未经压缩。'],
  only: ['history only', '仅剩历史'],
});
addTexts('disk.', {
  title: ['Disk of node {id}', '节点 {id} 的磁盘'],
  sum: ['about {used} used, {free} free', '已用约 {used}，剩余 {free}'],
  state: ['State (estimate)', '状态（估算）'],
  history: ['History (estimate)', '历史（估算）'],
  garbage: ['Reclaimable garbage (estimate)', '可回收垃圾（估算）'],
  log: ['Raft log', 'Raft 日志'],
  snapshot: ['Snapshots', '快照'],
});

const weightOf = (row) => row.bytes + row.history_bytes;

function diskView(disk) {
  const parts = DISK_PARTS.map((name) => [t(`disk.${name}`), disk[`${name}_bytes`]]);
  const used = parts.reduce((all, [, bytes]) => all + bytes, 0);
  const summary = t('disk.sum', { used: size(used), free: size(disk.free_bytes) });
  return h(
    'figure.disk',
    { key: 'disk' },
    h('figcaption', h('strong', t('disk.title', { id: disk.node_id })), summary),
    stackedBar(parts, size),
    legend(parts.map(([label, bytes]) => [label, ' ', h('span.whole', size(bytes))])),
  );
}

let isLargestFirst = true;

function compareRows(a, b) {
  if (isLargestFirst && weightOf(a) !== weightOf(b)) return weightOf(b) - weightOf(a);
  return a.path < b.path ? -1 : 1;
}

// Renders the progress of a scan. It is known only for the history, of which the fraction `scanned` has been read.
function progressView(scanned, keys) {
  const label = scanned
    ? t('usage.past', { percent: Math.floor(100 * scanned) })
    : t('usage.live', { count: count(keys) });
  return h('label.field', { key: 'progress' }, h('small', label), h('progress', scanned ? { value: scanned } : {}));
}

// Adds an entry of a page to its row and to the total. An entry can appear on many pages.
function addEntry(rows, total, entry) {
  const isDir = 'prefix' in entry || 'prefix_base64' in entry;
  const path = decodeKey(nameOf(isDir ? { key: entry.prefix, key_base64: entry.prefix_base64 } : entry));
  const id = `${isDir} ${path}`;
  if (!rows.has(id)) rows.set(id, { id, path, isDir, keys: 0, bytes: 0, history_bytes: 0 });

  for (const field of FIELDS) {
    rows.get(id)[field] += entry[field];
    total[field] += entry[field];
  }
}

// Scans the keys that start with the binary string `prefix` and renders their sizes in `box`, until `signal` aborts.
export async function showUsage(box, prefix, signal) {
  const rows = new Map();
  const total = { keys: 0, bytes: 0, history_bytes: 0 };
  const dirLength = prefix.lastIndexOf('/') + 1;
  let page = { history_scanned: 0 };
  let limit = PAGE_ROWS;
  let drawnAt = 0;

  const numbers = (row) => [count(row.keys), size(row.bytes), size(row.history_bytes)];

  function cellsOf(row) {
    const { path, isDir, keys } = row;
    const name = encodeKey(path);
    const keyScreen = keys ? 'keys' : 'history';
    const href = isDir ? link('keys', '', `prefix=${name}`) : link(keyScreen, name);
    const label = displayKey(encodeKey(path.slice(dirLength) || path));
    const meter = h('span.meter', { style: { '--part': `${(100 * weightOf(row)) / weightOf(total)}%` } });
    return [[h('a', { href }, label), !keys && h('small', t('usage.only')), meter], ...numbers(row)];
  }

  function changeOrder({ target }) {
    isLargestFirst = target.checked;
    draw();
  }

  function showMore() {
    limit += PAGE_ROWS;
    draw();
  }

  function rowsView() {
    const checkbox = h('input', { type: 'checkbox', checked: isLargestFirst, onchange: changeOrder });
    const columns = [[t('name'), 'name'], ...FIELDS.map((field) => [t(`usage.${field}`), 'number'])];
    const totalRow = { key: 'total', cells: [t('usage.total'), ...numbers(total)].map((cell) => h('strong', cell)) };
    const shown = [...rows.values()].sort(compareRows).slice(0, limit);

    return h(
      'div',
      { key: 'rows' },
      h('p.bar', h('label', checkbox, ' ', t('usage.largest')), h('small', t('usage.note'))),
      table(t('usage.title'), columns, [totalRow, ...shown.map((row) => ({ key: row.id, cells: cellsOf(row) }))]),
      rows.size > limit && h('p', button(t('more'), { onclick: showMore })),
    );
  }

  function draw() {
    const { cursor, disk, history_scanned: scanned } = page;
    update(
      box,
      cursor !== null && progressView(scanned, total.keys),
      disk && diskView(disk),
      rows.size > 0 && rowsView(),
    );
    drawnAt = Date.now();
  }

  while (page.cursor !== null) {
    if (Date.now() - drawnAt >= DRAW_INTERVAL) draw();

    const cursor = page.cursor ? `&cursor=${encodeURIComponent(page.cursor)}` : '';
    const path = `/v1/usage?prefix=${encodeKey(prefix)}&separator=/&depth=1${cursor}`;
    const { data, error } = await get(path, { signal });
    if (signal.aborted) return;
    if (error) {
      update(box, h('p.error', { role: 'alert' }, explain(error)));
      return;
    }

    page = data;
    for (const entry of page.entries) addEntry(rows, total, entry);
  }
  draw();
}
