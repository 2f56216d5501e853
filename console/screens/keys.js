// Keys screen: a lazily loaded tree of keys split at `/`, and the selected key. Keys here are binary strings.

import {
  decodeKey, displayKey, encodeKey, get, nameOf, parseName, prefixEnd, readableRanges, request, session, sessionEvents,
} from '../api.js';
import {
  TARGET, actionButton, button, code, confirmDialog, count, empty, field, h, header, icon, input, link, rangeLinks,
  size, time, toast, update,
} from '../dom.js';
import { editKey } from '../editor.js';
import { showUsage } from '../usage.js';
import { detectFormat, exportButtons, readKey, valueView } from '../value.js';
import { addTexts, explain, t } from '../i18n.js';

// Entries in a level's first request.
const FIRST_PAGE = 100;
// Rows rendered beyond the viewport.
const OVERSCAN = 12;
// Keys per request of a substring search.
const SEARCH_PAGE = 10_000;
// The number of matches at which a substring search stops.
const MAX_MATCHES = 1_000;

addTexts('key.', {
  none: ['No keys match this prefix.', '没有匹配此前缀的键。'],
  search: ['Key prefix or substring', '键前缀或子串'],
  find: ['Find keys that contain this text', '查找包含此文本的键'],
  searching: ['Searching… {count} found in {searched} keys so far.', '正在查找…已检查 {searched} 个键，找到 {count} 个。'],
  matches: ['{count} {n|key contains|keys contain} this text.', '{count} 个键包含此文本。'],
  capped: ['Showing the first {count} keys that contain this text.', '仅显示前 {count} 个包含此文本的键。'],
  own: [' Only keys that you can read are searched.', '仅查找您有权读取的键。'],
  gone: ['Recently deleted', '最近删除'],
  empty: ['No keys yet', '还没有键'],
  first: ['Create the first one with:', '用此命令写入第一个键：'],
  sizes: ['Show sizes', '显示大小'],
  tree: ['Hide sizes', '隐藏大小'],
  path: ['Path', '路径'],
  absent: ['This key does not exist. If it was deleted, its history shows the earlier values.', '该键不存在。若曾存在，可在历史中查看其内容。'],
  edit: ['Edit', '编辑'],
  sure: ['Delete {key}? It can be restored until its history is compacted.', '删除 {key}？在历史保留期间可以恢复。'],
});

const labelOf = (key) => displayKey(encodeKey(key));

const dirOf = (key) => key.slice(0, key.lastIndexOf('/') + 1);

const dirLink = (name) => link('keys', '', `prefix=${name}`);

// Tree levels.

// Returns an unloaded tree level for the keys that start with `start` and lie within `bounds`.
function levelOf(start, bounds = {}, depth = 0) {
  // The intersection of the prefix and the bounds has the later start and the earlier end.
  const next = [start, bounds.start ?? ''].sort()[1];
  const end = [prefixEnd(start), bounds.end].filter(Boolean).sort()[0] ?? '';

  const level = { start, dir: dirOf(start), next, end, bounds, depth, entries: [] };
  level.rest = { kind: 'rest', path: level.dir, level };
  return level;
}

// Adds a page to a level, and determines where the next page starts. A cursor would expire with its revision while the
// screen stays open.
function addPage(level, { items, prefixes, more }) {
  const { entries } = level;
  const entryOf = (kind) => (item) => ({ kind, path: decodeKey(nameOf(item)), level });
  const dirs = prefixes.map(({ prefix, prefix_base64 }) => ({ key: prefix, key_base64: prefix_base64 }));
  const page = [...items.map(entryOf('key')), ...dirs.map(entryOf('dir'))].sort((a, b) => (a.path < b.path ? -1 : 1));
  entries.push(...page.filter(({ path }) => path !== entries.at(-1)?.path));

  const last = entries.at(-1);
  // Resume at the last key itself, because its successor may exceed the key size limit.
  if (more) level.next = last.kind === 'key' ? last.path : prefixEnd(last.path);
  level.isDone = !more;
}

// Flattens the expanded directories into rows, with a loading row for each incomplete level.
function rowsOf({ entries, isDone, error, rest }, rows = []) {
  for (const [at, entry] of entries.entries()) {
    entry.at = at;
    rows.push(entry);
    if (entry.isOpen) rowsOf(entry.below, rows);
  }
  rest.at = entries.length;
  if (!isDone && !error) rows.push(rest);
  return rows;
}

// Yields the keys in `ranges`, a page at a time. Throws the error of a failed request.
async function* keysIn(ranges, signal) {
  let limit = `&limit=${SEARCH_PAGE}`;
  for (const { kind, start, end } of ranges) {
    const range = `start=${encodeKey(start)}&end=${encodeKey(kind === 'key' ? `${start}\0` : end)}`;
    for (let next = range; next;) {
      const { data, error } = await get(`/v1/kv?keys_only=true&${next}${limit}`, { signal });
      // The node's `max_page_keys` may be lower.
      if (error?.code === 'invalid_request' && limit) {
        limit = '';
        continue;
      }
      if (error) throw error;

      yield data.items.map((item) => decodeKey(nameOf(item)));
      next = data.more && `cursor=${encodeURIComponent(data.cursor)}`;
    }
  }
}

// Whether sizes replace the tree. Measuring them reads all keys, so a reload of the page turns this off.
let wantsSizes = false;

export function show(route, { root, title, signal, keys }) {
  // The tree shows the keys that start with `treePrefix`; `active` is the row with the keyboard focus.
  let top = levelOf('');
  let treePrefix = '';
  let rows = [];
  let active;
  // The level that failed to load, and the readable ranges of a restricted user.
  let failed;
  let ranges;
  // Stops the substring search or the scan of sizes.
  let controller = new AbortController();
  // The selected key, the last loaded key with its value, its modification time, and its view.
  let selected = '';
  let found = { key: '' };
  let modifiedAt;
  let view;

  const search = input({ type: 'search' });
  const tree = h('ul.tree', { role: 'tree', tabindex: 0, 'aria-label': t('screen.keys') });
  const path = h('nav.path', { 'aria-label': t('key.path') });
  const heading = h('div');
  const note = h('div', { role: 'status' });
  const none = h('div', { role: 'status' });
  const sizes = h('div.usage');
  const detail = h('section');
  root.append(heading, h('div.split', h('div', field(t('key.search'), search), path, note, sizes, tree, none), detail));

  // The tree is virtualized: only visible rows are in the DOM.

  async function extend(level) {
    if (level.isBusy || level.isDone || level.error) return;
    const treeRoot = top;
    level.isBusy = true;

    const range = `prefix=${encodeKey(level.start)}&start=${encodeKey(level.next)}&end=${encodeKey(level.end)}`;
    const limit = level.entries.length ? '' : `&limit=${FIRST_PAGE}`;
    const { data, error } = await get(`/v1/kv?keys_only=true&separator=/&${range}${limit}`, { signal });
    if (signal.aborted || top !== treeRoot) return;

    if (error) {
      level.error = error;
      failed = level;
    } else {
      addPage(level, data);
    }
    const isDenied = error?.code === 'permission_denied';
    if (isDenied) ranges = await readableRanges(signal);
    if (top !== treeRoot) return;

    // Typed text that is not a prefix may be a substring.
    if (level.isTyped && !wantsSizes && (isDenied || (data && !level.entries.length))) {
      findKeys();
      return;
    }

    renderTree();
    level.isBusy = false;

    // Expand a directory that is the only entry.
    const [only, other] = level.entries;
    if (level.isDone && only?.kind === 'dir' && !other && !only.below && level.depth < 8) toggle(only);
    else draw();
  }

  function toggle(entry) {
    entry.isOpen = !entry.isOpen;
    entry.below ??= levelOf(entry.path, entry.level.bounds, entry.level.depth + 1);
    renderTree();
  }

  function activate(entry) {
    active = entry;
    if (entry.kind === 'dir') toggle(entry);
    else if (entry.kind === 'key') location.assign(link('keys', encodeKey(entry.path)));
    draw();
  }

  function row(entry, at) {
    const {
      kind,
      path,
      isOpen,
      level: { entries, dir, depth, isDone },
    } = entry;
    // A key that ends with a slash is listed inside the directory of the same name.
    const label = kind === 'rest' ? t('loading') : labelOf(path.slice(dir.length) || path);
    return h(
      'li',
      {
        key: `${kind} ${path}`,
        id: `row-${at}`,
        role: 'treeitem',
        title: label,
        class: entry === active && 'at',
        'aria-level': depth + 1,
        'aria-setsize': isDone ? entries.length : -1,
        'aria-posinset': entry.at + 1,
        'aria-expanded': kind === 'dir' ? Boolean(isOpen) : null,
        'aria-selected': kind === 'key' && path === selected,
        style: { '--depth': depth },
        onclick: () => activate(entry),
      },
      icon(kind === 'dir' ? 'twist' : ''),
      h('span', label),
    );
  }

  const heightOf = () => tree.querySelector('[role=treeitem]')?.offsetHeight || 32;

  function draw() {
    const height = heightOf();
    const first = Math.max(0, Math.floor(tree.scrollTop / height) - OVERSCAN);
    const visible = rows.slice(first, first + Math.ceil(innerHeight / height) + 2 * OVERSCAN);

    // Spacers stand in for the other rows, so that the scroll bar reflects the whole tree.
    const spacer = (key, length) => h('li', { key, role: 'none', style: { 'min-height': `${length * height}px` } });
    update(
      tree,
      spacer('above', first),
      visible.map((entry, at) => row(entry, first + at)),
      spacer('below', rows.length - first - visible.length),
    );
    tree.setAttribute('aria-activedescendant', visible.includes(active) ? `row-${rows.indexOf(active)}` : '');

    // A loading row that is rendered fetches the next page of its level.
    for (const { kind, level } of visible) if (kind === 'rest') extend(level);
  }

  // Nodes measure only prefixes, not other ranges.
  const hasSizes = () => wantsSizes && !top.search && !top.bounds.start;

  // Stops the current scan, and returns the signal for the next.
  function restart() {
    controller.abort();
    controller = new AbortController();
    update(sizes);
    return AbortSignal.any([signal, controller.signal]);
  }

  function toggleSizes() {
    wantsSizes = !wantsSizes;
    renderDetail();
    loadTree(treePrefix, top.bounds);
  }

  function renderTree() {
    const at = rows.indexOf(active);
    rows = rowsOf(top);
    // Loaded entries replace their loading row.
    if (active?.kind === 'rest' || !rows.includes(active)) active = rows[Math.max(0, Math.min(at, rows.length - 1))];

    tree.hidden = !rows.length || hasSizes();
    update(note, top.search ? searchNote(top.search) : top.isTyped && searchOffer());
    update(none, failed ? failure() : emptyNote());
    draw();
  }

  function searchOffer() {
    const onclick = () => {
      search.focus();
      findKeys();
    };
    return h('p', button(t('key.find'), { onclick }));
  }

  const deletionsLink = () => h('a', { href: link('history') }, t('key.gone'));

  function emptyNote() {
    if (rows.length || top.search) return null;
    if (treePrefix || top.bounds.start) return h('p', t('key.none'), ' ', deletionsLink());
    return empty(t('key.empty'), t('key.first'), code(`kvorum put greeting hello ${TARGET}`));
  }

  function searchNote({ state, searched, isRestricted }) {
    if (failed) return null;
    const n = top.entries.length;
    const summary = t(`key.${state}`, { n, count: count(n), searched: count(searched) });
    return h(
      'p.matches',
      h('small', summary, isRestricted && t('key.own'), state === 'matches' && !n && [' ', deletionsLink()]),
    );
  }

  function failure() {
    if (failed.error.code === 'permission_denied' && ranges) return rangeLinks(ranges, dirLink);
    return [h('p.error', explain(failed.error)), button(t('reload'), { onclick: keys.r[1] })];
  }

  // Shows the tree of keys that start with `start`, with breadcrumbs.
  function loadTree(start, bounds, isTyped = false) {
    const stop = restart();
    top = Object.assign(levelOf(start, bounds), { isTyped });
    treePrefix = start;
    failed = null;

    const dirs = dirOf(start).match(/[^/]*\//g) ?? [];
    // A link to the current URL fires no `hashchange`, hence `onclick`.
    const step = (label, to) => h('a', { href: dirLink(encodeKey(to)), onclick: () => go('', to) }, label);
    update(
      path,
      (start || bounds?.start) && [
        step(t('all'), ''),
        dirs.map((dir, at) => step(labelOf(dir), dirs.slice(0, at + 1).join(''))),
      ],
    );

    tree.scrollTop = 0;
    if (hasSizes()) showUsage(sizes, start, stop);
    renderTree();
  }

  // Replaces the tree with the keys that contain `treePrefix`. Nodes cannot search, so this lists all readable keys.
  async function findKeys() {
    const stop = restart();
    const progress = { state: 'searching', searched: 0 };
    const matches = new Set();
    const level = Object.assign(levelOf(''), { isDone: true, search: progress });
    top = level;
    failed = null;
    update(path);
    renderTree();

    try {
      const readable = await readableRanges(stop);
      progress.isRestricted = Boolean(readable);
      for await (const page of keysIn(readable ?? [{ start: '', end: '' }], stop)) {
        if (stop.aborted) return;
        progress.searched += page.length;
        // Ranges can overlap.
        for (const key of page.filter((one) => one.includes(treePrefix) && !matches.has(one))) {
          if (matches.add(key).size <= MAX_MATCHES) level.entries.push({ kind: 'key', path: key, level });
        }
        if (matches.size > MAX_MATCHES) break;
        renderTree();
      }
    } catch (error) {
      level.error = error;
    }

    if (stop.aborted) return;
    progress.state = matches.size > MAX_MATCHES ? 'capped' : 'matches';
    failed = level.error && level;
    renderTree();
  }

  let debounce = 0;
  search.oninput = () => {
    clearTimeout(debounce);
    controller.abort();
    debounce = setTimeout(() => loadTree(decodeKey(parseName(search.value)), {}, search.value !== ''), 150);
  };

  // Makes the row at `next` active, and scrolls it into view.
  function moveTo(next) {
    const height = heightOf();
    const index = Math.max(0, Math.min(rows.length - 1, next));
    active = rows[index];
    tree.scrollTop = Math.min(index * height, Math.max(tree.scrollTop, (index + 1) * height - tree.clientHeight));
    draw();
  }

  tree.onscroll = draw;
  tree.onkeydown = (event) => {
    if (!active || event.ctrlKey || event.altKey || event.metaKey) return;

    const { kind, isOpen, level } = active;
    const at = rows.indexOf(active);
    const to = (next) => () => moveTo(next);
    const toggleActive = () => toggle(active);
    const action = {
      ArrowDown: to(at + 1),
      ArrowUp: to(at - 1),
      Home: to(0),
      End: to(rows.length - 1),
      ArrowRight: isOpen ? to(at + 1) : kind === 'dir' && toggleActive,
      ArrowLeft: isOpen ? toggleActive : level.depth > 0 && to(rows.findIndex(({ below }) => below === level)),
      Enter: () => activate(active),
      ' ': () => activate(active),
    }[event.key];
    if (!action) return;
    event.preventDefault();
    action();
  };

  // The selected key.

  const entryOf = (key) => rows.find(({ kind, path }) => kind === 'key' && path === key);

  function refreshSizes() {
    if (hasSizes()) showUsage(sizes, treePrefix, restart());
  }

  // Deletes a key, unless it has changed since the version that the user has seen.
  async function remove({ key, revision }) {
    let isChanged = false;
    async function send() {
      const headers = { 'If-Match': `"${revision}"` };
      const { error } = await request('DELETE', `/v1/kv/${encodeKey(key)}`, { headers });
      isChanged = error?.code === 'condition_failed';
      return error && !isChanged ? explain(error) : null;
    }

    const isDone = await confirmDialog(t('delete'), t('key.sure', { key: labelOf(key) }), t('delete'), 'bad', send);
    if (isChanged) toast(t('conflict.title'), 'bad');
    if (signal.aborted) return;

    if (isDone && !isChanged) {
      const entry = entryOf(key);
      entry?.level.entries.splice(entry.at, 1);
      renderTree();
      refreshSizes();
      tree.focus({ preventScroll: true });
    }
    if (selected === key) open(key);
  }

  // Opens the editor for a version of a key, or by default for a new key.
  async function edit(version = { key: '', bytes: null, revision: 0 }) {
    const saved = decodeKey(await editKey(encodeKey(version.key), version, encodeKey(dirOf(treePrefix))));
    if (!saved || signal.aborted) return;

    refreshSizes();
    if (saved === selected) go(saved);
    else location.assign(link('keys', encodeKey(saved)));
  }

  const historyLink = (key) => h('a', { href: link('history', encodeKey(key)) }, t('screen.history'));

  function absentView(version) {
    const create = session.writing && actionButton(t('editor.new'), () => edit(version));
    return [h('p', t('key.absent')), h('div.actions', historyLink(version.key), create)];
  }

  function factsView({ key, bytes, revision, created, version, lease }) {
    const fact = (label, ...content) => h('div', h('dt', label), h('dd', content));
    return h(
      'dl.facts',
      fact(t('value'), `${size(bytes.length)} · ${t(view.form)}`),
      fact(t('changed'), t('revision', { revision }), modifiedAt && ` · ${time(modifiedAt)}`),
      fact(t('created'), t('revision', { revision: created })),
      fact(t('value.versions'), version, ' · ', historyLink(key)),
      lease && fact(t('lease'), h('a', { href: link('leases', lease) }, lease)),
    );
  }

  function actionsView(version) {
    return h(
      'div.actions',
      session.writing && [
        actionButton(t('key.edit'), () => edit(version), { class: 'main' }),
        actionButton(t('delete'), () => remove(version)),
      ],
      exportButtons(encodeKey(version.key), version.bytes),
    );
  }

  function renderDetail() {
    const sizesButton = button(t(wantsSizes ? 'key.tree' : 'key.sizes'), { onclick: toggleSizes });
    const newButton = session.writing && actionButton(t('editor.new'), () => edit());
    update(heading, header(t('screen.keys'), null, sizesButton, newButton));

    const { key, error, bytes } = found;
    const name = h('h2.name', { 'aria-live': 'polite' }, labelOf(key));
    if (error) update(detail, name, h('p.error', explain(error)));
    else if (bytes) update(detail, name, factsView(found), actionsView(found), view.node);
    else if (key && !key.endsWith('/')) update(detail, name, absentView(found));
    else update(detail);
  }

  async function open(key) {
    selected = key;
    draw();
    const loaded = { key, ...(key && (await readKey(encodeKey(key), signal))) };
    if (signal.aborted || selected !== key) return;

    found = loaded;
    modifiedAt = null;
    if (loaded.bytes) {
      const form = detectFormat(loaded.bytes);
      view = { form, node: h('div', { key: loaded }, valueView(loaded.bytes, form)) };
    }
    title(labelOf(key) || t('screen.keys'));
    renderDetail();

    // The modification time needs another request, which must not delay the value.
    if (!loaded.bytes) return;
    const { data } = await get(`/v1/revision?revision=${loaded.revision}`, { signal, quiet: true });
    if (found !== loaded || !data?.time_ms) return;
    modifiedAt = data.time_ms;
    renderDetail();
  }

  function isListed(key) {
    if (hasSizes()) return key.startsWith(treePrefix) && dirOf(key) === dirOf(treePrefix);
    return entryOf(key);
  }

  // Returns the prefix that the tree must show for `key`, or null if it can stay as it is.
  function prefixFor(key) {
    const needsReload = key ? !isListed(key) : treePrefix || !rows.length;
    return needsReload ? dirOf(key) : null;
  }

  // Opens a key. The tree shows the prefix `start`, or by default the key's directory if the key is not listed.
  function go(key, start = prefixFor(key), bounds = undefined) {
    if (start !== null) {
      search.value = labelOf(start);
      loadTree(start, bounds);
    }
    return open(key);
  }

  function openRoute({ rest, prefix, start, end = '' }) {
    if (start) return go('', '', { start: decodeKey(start), end: decodeKey(end) });
    return go(decodeKey(rest), prefix && decodeKey(prefix));
  }

  sessionEvents.addEventListener('session', renderDetail, { signal });
  keys.r = [
    t('reload'),
    () => {
      if (top.search) findKeys();
      else loadTree(treePrefix, top.bounds, top.isTyped);
      open(selected);
    },
  ];

  renderDetail();
  openRoute(route);
  return {
    async navigate(next) {
      await openRoute(next);
      // On phones, the value is below the tree.
      if (selected && detail.offsetTop > path.offsetTop) detail.scrollIntoView();
    },
  };
}
