// A tree of keys by `/`, which is read part by part, and the key that is chosen. The API knows no levels, so a folder is
// passed over by reading on behind it, however many keys it has. Keys are strings with a letter for each byte here.

import { behind, call, changes, get, keyOf, nameIn, nameOf, readable, session, shown } from '../api.js';
import { button, code, copy, dialog, empty, field, form, h, head, icon, input, link, offers, size, sure, time, toast, update } from '../dom.js';
import { bytesIn, formOf, indent, put, readKey, textIn, valueView } from '../value.js';
import { add, explain, t } from '../i18n.js';

// STEP entries of a level are read at a time, by calls for up to MOST keys. SPARE rows stand beyond what is seen.
const [STEP, MOST, SPARE] = [50, 1_000, 12];

add('key.', {
  none: ['No keys begin with this.', '没有以此开头的键。'],
  gone: ['Recently deleted', '最近删除'],
  empty: ['No keys yet', '还没有键'],
  first: ['Write the first one with:', '用此命令写入第一个键：'],
  path: ['Path', '路径'],
  absent: ['This key does not exist. If it once did, its history shows what it held.', '该键不存在。若曾存在，可在历史中查看其内容。'],
  new: ['New key', '新建键'],
  edit: ['Edit', '编辑'],
  file: ['Or load the value from a file', '或从文件读取值'],
  indent: ['Indent JSON', '缩进 JSON'],
  copy: ['Copy value', '复制值'],
  download: ['Download', '下载'],
  sure: ['Delete {key}? It can be restored for as long as its history is kept.', '删除 {key}？在历史保留期间可以恢复。'],
});

const wordsOf = (key) => shown(nameIn(key));

const folderOf = (key) => key.slice(0, key.lastIndexOf('/') + 1);

const folderLink = (name) => link('keys', '', `prefix=${name}`);

// Levels.

// levelOf is what lies directly in the folder of all keys that begin with `start` and are within `bounds`: nothing is read
// yet.
function levelOf(start, bounds = {}, depth = 0) {
  const [next, end] = [[start, bounds.start ?? ''].sort()[1], [behind(start), bounds.end].filter(Boolean).sort()[0] ?? ''];
  const level = { folder: folderOf(start), next, end, bounds, depth, entries: [], limit: 100 };
  level.rest = { kind: 'rest', path: level.folder, level };
  return level;
}

// take adds a page of keys to a level, and finds out where the next one begins.
function take(level, { items, more }) {
  const { entries, folder, limit } = level;
  const before = entries.length;
  for (const item of items) {
    const key = keyOf(nameOf(item));
    const cut = key.indexOf('/', folder.length) + 1;
    const path = cut ? key.slice(0, cut) : key;
    if (entries.at(-1)?.path !== path) entries.push({ kind: cut ? 'folder' : 'key', path, level });
  }
  const last = entries.at(-1);
  // A key is asked for again, as the next one may be too long to be named.
  if (more) level.next = last.kind === 'key' ? last.path : behind(last.path);
  level.isDone = !more || (level.end !== '' && level.next >= level.end);
  // Folders that fill pages are passed over by small ones.
  level.limit = entries.length > before + 1 ? Math.min(MOST, 4 * limit) : Math.max(10, limit >> 2);
}

// rowsOf lists the entries of open folders, and for each level that goes on a row that reads it.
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

// Values.

function download(key, bytes) {
  const href = URL.createObjectURL(new Blob([bytes]));
  h('a', { href, download: wordsOf(key.slice(folderOf(key).length)) || 'value' }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

export function show(place, { root, title, signal, keys }) {
  // The tree has the keys that begin with `begun`; `active` is the row that the keyboard is at.
  let [top, begun, rows, active] = [levelOf(''), '', []];
  // The level that could not be read, and the ranges of a user who may not read everything.
  let [failed, own] = [];
  // The key that is chosen, what the last one that was read holds, when that was written, and its view.
  let [chosen, found, since, view] = ['', { key: '' }];

  const search = input({ type: 'search' });
  const tree = h('ul.tree', { role: 'tree', tabindex: 0, 'aria-label': t('place.keys') });
  const path = h('nav.path', { 'aria-label': t('key.path') });
  const [begin, none] = [h('div'), h('div', { role: 'status' })];
  const detail = h('section');
  root.append(begin, h('div.split', h('div', field(t('prefix'), search), path, tree, none), detail));

  // The tree. Only rows that are seen are in the page.

  async function extend(level) {
    if (level.isBusy || level.isDone || level.error) return;
    const [whole, enough] = [top, level.entries.length + STEP];
    level.isBusy = true;
    while (!level.isDone && !level.error && level.entries.length < enough) {
      const limit = level.limit < MOST ? `&limit=${level.limit}` : '';
      const { data, error } = await get(`/v1/kv?keys_only=true&start=${nameIn(level.next)}&end=${nameIn(level.end)}${limit}`, { signal });
      if (signal.aborted || top !== whole) return;
      if (error) [level.error, failed] = [error, level];
      else take(level, data);
      if (error?.code === 'permission_denied') own = await readable(signal);
      list();
    }
    level.isBusy = false;
    // A folder that is alone is opened.
    const [only, other] = level.entries;
    if (level.isDone && only?.kind === 'folder' && !other && !only.below && level.depth < 8) turn(only);
    else draw();
  }

  function turn(entry) {
    entry.isOpen = !entry.isOpen;
    entry.below ??= levelOf(entry.path, entry.level.bounds, entry.level.depth + 1);
    list();
  }

  function act(entry) {
    active = entry;
    if (entry.kind === 'folder') turn(entry);
    else if (entry.kind === 'key') location.assign(link('keys', nameIn(entry.path)));
    draw();
  }

  function row(entry, at) {
    const { kind, path, isOpen, level: { entries, folder, depth, isDone } } = entry;
    // A key that ends with a slash lies in the folder of its own name.
    const words = kind === 'rest' ? t('loading') : wordsOf(path.slice(folder.length) || path);
    return h('li', {
      key: `${kind} ${path}`, id: `row-${at}`, role: 'treeitem', title: words, class: entry === active && 'at',
      'aria-level': depth + 1, 'aria-setsize': isDone ? entries.length : -1, 'aria-posinset': entry.at + 1,
      'aria-expanded': kind === 'folder' ? Boolean(isOpen) : null, 'aria-selected': kind === 'key' && path === chosen,
      style: { '--depth': depth }, onclick: () => act(entry),
    }, icon(kind === 'folder' ? 'twist' : ''), h('span', words));
  }

  const heightOf = () => tree.querySelector('[role=treeitem]')?.offsetHeight || 32;

  function draw() {
    const height = heightOf();
    const first = Math.max(0, Math.floor(tree.scrollTop / height) - SPARE);
    const seen = rows.slice(first, first + Math.ceil(innerHeight / height) + 2 * SPARE);
    const space = (key, many) => h('li', { key, role: 'none', style: { 'min-height': `${many * height}px` } });
    update(tree, space('above', first), seen.map((entry, at) => row(entry, first + at)),
      space('below', rows.length - first - seen.length));
    tree.setAttribute('aria-activedescendant', seen.includes(active) ? `row-${rows.indexOf(active)}` : '');
    for (const { kind, level } of seen) if (kind === 'rest') extend(level);
  }

  function list() {
    const at = rows.indexOf(active);
    rows = rowsOf(top);
    // Entries come in the place of the row that read them.
    if (active?.kind === 'rest' || !rows.includes(active)) active = rows[Math.max(0, Math.min(at, rows.length - 1))];
    tree.hidden = !rows.length;
    update(none, failed ? failure() : !rows.length && (begun || top.bounds.start
      ? h('p', t('key.none'), ' ', h('a', { href: link('history') }, t('key.gone')))
      : empty(t('key.empty'), t('key.first'), code('kvorum put greeting hello'))));
    draw();
  }

  function failure() {
    if (failed.error.code === 'permission_denied' && own) return offers(own, folderLink);
    return [h('p.wrong', explain(failed.error)), button(t('reload'), { onclick: keys.r[1] })];
  }

  // seek makes a tree of all keys that begin with `start`, below the path that leads back up.
  function seek(start, bounds) {
    [top, begun, failed] = [levelOf(start, bounds), start, null];
    const folders = folderOf(start).match(/[^/]*\//g) ?? [];
    // A link to the address that the page has already would do nothing.
    const step = (words, to) => h('a', { href: folderLink(nameIn(to)), onclick: () => go('', to) }, words);
    update(path, (start || bounds?.start) && [step(t('all'), ''),
      folders.map((folder, at) => step(wordsOf(folder), folders.slice(0, at + 1).join('')))]);
    tree.scrollTop = 0;
    list();
  }

  let typing = 0;
  search.oninput = () => {
    clearTimeout(typing);
    typing = setTimeout(() => seek(keyOf(nameOf(search.value))), 150);
  };

  tree.onscroll = draw;
  tree.onkeydown = (event) => {
    if (!active || event.ctrlKey || event.altKey || event.metaKey) return;
    const { kind, isOpen, level } = active;
    const at = rows.indexOf(active);
    const to = (next) => () => {
      const [height, place] = [heightOf(), Math.max(0, Math.min(rows.length - 1, next))];
      active = rows[place];
      tree.scrollTop = Math.min(place * height, Math.max(tree.scrollTop, (place + 1) * height - tree.clientHeight));
      draw();
    };
    const doing = {
      ArrowDown: to(at + 1),
      ArrowUp: to(at - 1),
      Home: to(0),
      End: to(rows.length - 1),
      ArrowRight: isOpen ? to(at + 1) : kind === 'folder' && (() => turn(active)),
      ArrowLeft: isOpen ? () => turn(active) : level.depth > 0 && to(rows.findIndex(({ below }) => below === level)),
      Enter: () => act(active),
      ' ': () => act(active),
    }[event.key];
    if (!doing) return;
    event.preventDefault();
    doing();
  };

  // The chosen key.

  const entryOf = (key) => rows.find(({ kind, path }) => kind === 'key' && path === key);

  async function remove() {
    const { key, revision } = found;
    if (!(await sure(t('delete'), t('key.sure', { key: wordsOf(key) }), t('delete'), 'bad'))) return;
    const { error } = await call('DELETE', `/v1/kv/${nameIn(key)}`, { headers: { 'If-Match': `"${revision}"` } });
    if (error) toast(error.code === 'condition_failed' ? t('value.other') : explain(error), 'bad');
    else {
      const entry = entryOf(key);
      entry?.level.entries.splice(entry.at, 1);
      list();
      tree.focus({ preventScroll: true });
    }
    if (chosen === key) open(key);
  }

  // change asks for a value, and for a key if there is none yet.
  async function change(key) {
    const { bytes = null, revision = 0, lease } = key ? found : {};
    const text = bytes ? textIn(bytes) : '';
    // A field has line breaks of one kind, and would change others unseen.
    const area = text?.includes('\r') === false
      && h('textarea.edit', { rows: 18, spellcheck: 'false', value: text });
    const node = dialog(wordsOf(key) || t('key.new'), form(t('save'), async ({ name, file }) => {
      const value = file.name || !area ? new Uint8Array(await file.arrayBuffer()) : bytesIn(area.value);
      const { stays, wrong } = await put(key ? nameIn(key) : nameOf(name), value, { revision, lease });
      if (!stays) return wrong;
      key ||= keyOf(nameOf(name));
      return node.close(stays);
    }, [
      !key && field(t('key'), { name: 'name', required: true, value: wordsOf(folderOf(begun)) }),
      area && field(t('value'), area),
      area && key && view.form === 'JSON' && button(t('key.indent'), { onclick: () => {
        area.value = indent(area.value);
      } }),
      field(t('key.file'), { type: 'file', name: 'file', required: !area }),
    ]));
    // Escape is too near to lose a text by it.
    node.oncancel = (event) => {
      if (area && area.value !== text) event.preventDefault();
    };
    const stays = await node.closed;
    if (stays === 'yours') toast(t('value.saved'), 'ok');
    if (stays && key === chosen) go(key);
    else if (stays) location.assign(link('keys', nameIn(key)));
  }

  function fill() {
    update(begin, head(t('place.keys'), null, session.writing && button(t('key.new'), { onclick: () => change('') })));
    const { key, error, bytes, revision, created, version, lease } = found;
    const past = link('history', nameIn(key));
    const name = h('h2.name', { 'aria-live': 'polite' }, wordsOf(key));
    if (error) update(detail, name, h('p.wrong', explain(error)));
    else if (!bytes) {
      update(detail, key && !key.endsWith('/') && [name, h('p', t('key.absent')),
        h('div.actions', h('a', { href: past }, t('place.history')),
          session.writing && button(t('key.new'), { onclick: () => change(key) }))]);
    } else {
      const text = textIn(bytes);
      const fact = (words, ...told) => h('div', h('dt', words), h('dd', told));
      update(detail, name, h('dl.facts',
        fact(t('value'), `${size(bytes.length)} · ${t(view.form)}`),
        fact(t('changed'), t('revision', { revision }), since && ` · ${time(since)}`),
        fact(t('created'), t('revision', { revision: created })),
        fact(t('value.versions'), version, ' · ', h('a', { href: past }, t('place.history'))),
        lease && fact(t('lease'), h('a', { href: link('leases', lease) }, lease))),
      h('div.actions',
        session.writing && [button(t('key.edit'), { class: 'main', onclick: () => change(key) }),
          button(t('delete'), { onclick: remove })],
        text !== null && button(t('key.copy'), { onclick: () => copy(text) }),
        button(t('key.download'), { onclick: () => download(key, bytes) })),
      view.node);
    }
  }

  async function open(key) {
    chosen = key;
    draw();
    const now = { key, ...(key && (await readKey(nameIn(key), signal))) };
    if (signal.aborted || chosen !== key) return;
    [found, since] = [now, null];
    if (now.bytes) {
      const form = formOf(now.bytes);
      view = { form, node: h('div', { key: now }, valueView(now.bytes, form)) };
    }
    title(wordsOf(key) || t('place.keys'));
    fill();
    if (!now.bytes) return;
    const { data } = await get(`/v1/revision?revision=${now.revision}`, { signal, quiet: true });
    if (found !== now || !data?.time_ms) return;
    since = data.time_ms;
    fill();
  }

  // go opens a key, and a tree in which it can be: of the keys that begin with `start`, or of its folder.
  function go(key, start = (key ? !entryOf(key) : begun || !rows.length) ? folderOf(key) : null, bounds = undefined) {
    if (start !== null) {
      search.value = wordsOf(start);
      seek(start, bounds);
    }
    return open(key);
  }

  const arrive = ({ rest, prefix, start, end = '' }) =>
    (start ? go('', '', { start: keyOf(start), end: keyOf(end) }) : go(keyOf(rest), prefix && keyOf(prefix)));

  changes.addEventListener('session', fill, { signal });
  keys.r = [t('reload'), () => {
    seek(begun, top.bounds);
    open(chosen);
  }];
  fill();
  arrive(place);
  return {
    async move(next) {
      await arrive(next);
      // On a phone the value stands below the tree.
      if (chosen && detail.offsetTop > tree.offsetTop) detail.scrollIntoView();
    },
  };
}
