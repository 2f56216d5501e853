// History across keys: recent deletions, and the diff between two points in time, with undo. The node decides which
// keys an undo reverts (`undo_plan.js`), and `undo_writer.js` writes them.

import {
  decodeKey, displayKey, encodeKey, get, nameOf, parseName, readableRanges, session, sessionEvents, updateSession,
} from './api.js';
import {
  actionButton, authorOf, badge, button, confirmDialog, count, empty, field, form, h, link, panel, table, time, toast,
  undoCommand, update,
} from './dom.js';
import { resolveRevision } from './point_in_time.js';
import { latest, pages, readItems, readPlan } from './undo_plan.js';
import { fits, isWriting, planOf, storePlan, storedPlan, write } from './undo_writer.js';
import { compare, sideTitle, valueBytes } from './value.js';
import { addTexts, explain, t } from './i18n.js';

// Rows shown at a time.
const PAGE_ROWS = 20;
// The form's checkboxes, and the equivalent parameters of `/v1/undo-plan`. The flags of `kvorum undo` have dashes.
const OPTIONS = { exact: 'delete_created', leased: 'include_leased', unleased: 'include_expired' };

addTexts('undo.', {
  lately: ['Recently deleted', '最近删除'],
  when: ['Time', '时间'],
  keys: ['{count} {n|key|keys}', '{count} 个键'],
  review: ['Review and undo', '查看并撤销'],
  none: ['No deleted keys', '没有已删除的键'],
  yours: ['No deleted keys that you can read', '没有您有权读取的已删除键'],
  why: ['Deletions are listed until their history is compacted. To find keys whose lease has expired, compare two points in time.', '删除记录在历史被压缩前一直列出。要查找租约已过期的键，请对比两个时间点。'],
  far: ['Searched back to revision {revision}.', '已查找至修订号 {revision}。'],
  title: ['Compare two points in time', '对比两个时间点'],
  from: ['From', '从'],
  to: ['To', '到'],
  now: ['now', '现在'],
  forms: ['A revision, or a time in your time zone, such as', '修订号或本地时间，例如'],
  compare: ['Compare', '对比'],
  order: ['From is later than To. Swap them.', '起始时间晚于结束时间，请对调。'],
  early: ['The history starts at {start}, so the comparison starts there. To undo, choose that point or a later one.', '历史始于{start}，因此从那里开始对比。若要撤销，请选择该时间点或更晚的时间点。'],
  gone: ['The history starts at {start}, after both points in time.', '历史始于{start}，晚于这两个时间点。'],
  progress: ['Comparing, now at {key}…', '正在对比，已到 {key}…'],
  edited: ['The form has changed. Compare again to undo.', '表单已更改。请重新对比后再撤销。'],
  between: ['From {from} to {to}', '从{from} 到{to}'],
  same: ['No keys differ between these points in time.', '这两个时间点之间没有差异。'],
  part: ['Only keys that you can read are compared.', '仅对比您有权读取的键。'],
  many: ['Too many changes to show. Choose a longer prefix or a shorter time range.', '变更太多，无法全部显示。请缩小前缀或时间范围。'],
  'skipped.undone': ['already undone', '已撤销'],
  'skipped.newer': ['skipped: modified since', '已跳过：之后又被修改'],
  'skipped.created': ['skipped: newly created', '已跳过：新建的键'],
  'skipped.lease_expired': ['skipped: lease expired', '已跳过：租约已过期'],
  'skipped.leased': ['skipped: has a lease and may be a lock', '已跳过：带有租约，可能是锁'],
  leased: ['Include leased keys, such as locks', '包含带租约的键（例如锁）'],
  unleased: ['Include leased keys, even if the lease has expired', '包含带租约的键，即使租约已过期'],
  locks: [' Leased keys to be restored or deleted, which can acquire or release a lock: {n}.', '{n} 个带租约的键将被恢复或删除，这可能获取或释放锁。'],
  large: ['The old values are too large to undo here. Run:', '旧值过大，无法在此撤销。请运行：'],
  unsaved: ['The browser could not store the undo plan, so nothing was changed. Use kvorum undo.', '浏览器无法保存撤销计划，未做任何更改。请使用 kvorum undo。'],
  unfinished: ['Unfinished undo', '未完成的撤销'],
  rest: ['{count} {n|change is|changes are} not undone yet.', '还有 {count} 项变更未撤销。'],
  kept: ['This tab keeps the old values, even after a compaction, until you close it.', '关闭此标签页之前，旧值一直保留，不受压缩影响。'],
  unknown: ['A response was lost, so it is unknown whether {count} more {n|change was|changes were} undone. Finish the undo to find out.', '响应丢失，无法确定另外 {count} 项变更是否已撤销。请完成撤销以确认。'],
  busy: ['Another undo in this tab is not finished.', '此标签页中还有未完成的撤销。'],
  resume: ['Finish the undo', '完成撤销'],
  discard: ['Discard', '放弃'],
  forget: ['The old values are removed from this tab. The cluster may no longer have them.', '旧值将从此标签页移除，集群中可能已没有这些值。'],
  exact: ['Also delete keys created in this time range', '同时删除此期间新建的键'],
  do: ['Undo {count} {n|change|changes} {scope}, back to revision {revision}', '撤销{scope}的 {count} 项变更，回到修订号 {revision}'],
  under: ['under {prefix}', ' {prefix} 下'],
  anywhere: ['to all keys', '所有键'],
  'with.exact': [', deleting created keys', '，删除新建的键'],
  'with.leased': [', with leased keys', '，包含带租约的键'],
  'with.unleased': [', with leased and expired keys', '，包含带租约及租约已过期的键'],
  verb: ['Undo', '撤销'],
  sure: ['All changes between {from} and {to} will be reverted, regardless of who made them. Later writes are kept.', '{from}与{to}之间的所有变更都将撤销，无论由谁写入。仅保留此后的写入。'],
  authors: ['The changes to undo were made by {authors}.', '待撤销变更的作者：{authors}。'],
  deletes: [' Newly created keys to be deleted: {n}.', '{n} 个当时不存在的键将被删除。'],
  done: ['{count} {n|change was|changes were} undone.', '已撤销 {count} 项变更。'],
  left: [' Skipped because another client modified them: {n}.', '{n} 个键已被其他客户端修改，已跳过。'],
  bare: [' Keys whose lease has expired are restored without a lease, and never expire: {n}.', '{n} 个键的租约已过期，恢复后不带租约，永不过期。'],
  singly: [' This is not atomic: Kubernetes needs a revision for each key.', '此操作不是原子的：Kubernetes 要求每个键单独占用一个修订版本。'],
  on: ['Enable editing', '启用编辑'],
  off: [' to undo this here, or run:', ' 以在此撤销，或运行：'],
  never: ['This console is read-only. To undo here, start the nodes with --console full. Or run:', '控制台为只读。以 --console full 启动节点即可在此撤销，或运行：'],
  run: ['To undo this, run:', '若要撤销，请运行：'],
});

// An undo outlasts the view that started it, so its end refreshes whichever view is shown by then.
const undoEvents = new EventTarget();
const announceEnd = () => {
  undoEvents.dispatchEvent(new Event('end'));
};

const compareLink = (prefix, query) => link('history', '', `prefix=${prefix}&${new URLSearchParams(query)}`);
const counted = (key, n) => t(key, { n, count: count(n) });
const errorLine = (label) => h('p.error', { role: 'alert' }, label);

// Returns whether an item had a lease that no longer exists. `cache` holds the responses.
async function hasExpiredLease(item, cache, signal) {
  const lookUp = (lease) => (cache[lease] ??= get(`/v1/leases/${lease}`, { signal }));
  return item?.lease && (await lookUp(item.lease)).error?.code === 'lease_not_found';
}

function deletionRow({ revision, time_ms: ms, count: n, prefix: key, prefix_base64: base64, keys, author }) {
  // The keys may differ first inside a character.
  const bytes = decodeKey(nameOf({ key, key_base64: base64 }));
  const shared = n > 1 ? bytes.replace(/([\xc2-\xf4]|[\xe0-\xf4][\x80-\xbf]|[\xf0-\xf4][\x80-\xbf]{2})$/, '') : bytes;
  const prefix = encodeKey(n > 1 && shared.includes('/') ? shared.slice(0, shared.lastIndexOf('/') + 1) : shared);
  const examples = keys.slice(0, 3).map((one) => displayKey(nameOf(one)));
  const names = examples.join(', ') + (n > 3 ? ', …' : '');

  return {
    key: revision,
    cells: [
      [
        ms && time(ms),
        h('small', t('revision', { revision })),
        author && h('small', t('author.by', { author: authorOf(author) })),
      ],
      [h('strong', displayKey(prefix)), n > 1 && [prefix && ' · ', counted('undo.keys', n), h('small', names)]],
      h('a', { href: compareLink(prefix, { from: revision - 1, to: revision }) }, t('undo.review')),
    ],
  };
}

// Returns the deletions among `changes` that are not only of keys whose lease has expired. Expired keys and old
// sessions' locks would drown out the other deletions.
async function withoutExpired(changes, signal) {
  // Read each key just before its deletion, to learn its lease.
  const checks = [];
  const cache = {};
  const named = changes.flatMap(({ revision, keys }) =>
    keys.map((key) => ({ ...key, revision: revision - 1, keys_only: true })),
  );
  try {
    for await (const item of readItems(named, signal)) checks.push(hasExpiredLease(item, cache, signal));
  } catch (error) {
    // A deletion may be in the revision gap of a recovery.
    if (error.code !== 'compacted') throw error;
  }

  // The results are in the order of the keys, so each change takes its own from the front.
  const expired = await Promise.all(checks);
  return changes.filter(({ keys, count: n }) => expired.splice(0, keys.length).filter(Boolean).length < n);
}

async function showDeletions(box, signal, found = [], before = 0) {
  const enough = found.length + PAGE_ROWS;
  for await (const page of pages(`only=delete&limit=${PAGE_ROWS}`, before, signal)) {
    found.push(...(await withoutExpired(page.changes, signal)));
    before = page.next;
    if (found.length >= enough) break;
  }

  if (!found.length && !before) {
    const isRestricted = await readableRanges(signal);
    update(box, empty(t(isRestricted ? 'undo.yours' : 'undo.none'), t('undo.why')));
    return;
  }

  const more = () => showErrors(box, signal, showDeletions(box, signal, [...found], before));
  const columns = [[t('undo.when'), 'whole'], [t('screen.keys'), 'name'], [t('undo.verb'), 'whole']];
  const footer =
    before && h('p.actions', h('small', t('undo.far', { revision: before })), button(t('more'), { onclick: more }));
  update(
    box,
    panel(t('undo.lately'), h('p', t('undo.why')), table(t('undo.lately'), columns, found.map(deletionRow)), footer),
  );
}

async function describeRevision(revision, signal) {
  const { data } = await get(`/v1/revision?revision=${revision}`, { signal });
  return t('revision', { revision }) + (data?.time_ms ? ` (${time(data.time_ms)})` : '');
}

const hasAuthor = ({ authors }) => authors.length > 0;
const authorsOf = (change) => [...change.authors.map(authorOf), ...(change.unknown_authors ? [authorOf()] : [])];

// Names the authors of the changes, each with a key count. Returns '' if none is known.
function describeAuthors(changes) {
  const counts = new Map();
  for (const author of changes.flatMap(authorsOf)) counts.set(author, (counts.get(author) ?? 0) + 1);

  const authors = [...counts]
    .sort((a, b) => b[1] - a[1])
    .map(([author, n]) => `${author} (${counted('undo.keys', n)})`)
    .join(', ');
  return changes.some(hasAuthor) ? t('undo.authors', { authors }) : '';
}

// Says what remains of a plan. Rows whose response was lost may have been written.
function describeRest({ rows }) {
  const uncertain = rows.filter(({ isUncertain }) => isUncertain).length;
  const parts = { 'undo.unknown': uncertain, 'undo.rest': rows.length - uncertain };
  return Object.entries(parts).map(([text, n]) => n > 0 && `${counted(text, n)} `);
}

// Shows the result of `writing` the plan, unless the user has left meanwhile.
async function report(plan, writing, userSignal) {
  const { done, skipped, error } = await writing;
  if (userSignal.aborted) return;

  const summary = [counted('undo.done', done), skipped > 0 && t('undo.left', { n: skipped })];
  if (error) toast([done + skipped > 0 && [summary, ' '], describeRest(plan), explain(error)], 'bad');
  else toast(summary, 'ok');
}

// Asks for confirmation, then reverts the keys. Returns whether anything may have changed.
async function undo(label, changes, plan, range) {
  const risks = {
    deletes: (change) => !change.before,
    locks: (change) => change.changes_lease_holder,
    bare: (change) => change.lease_expired,
  };
  const warnings = Object.entries(risks).map(([name, applies]) => {
    const n = changes.filter(applies).length;
    return n > 0 && t(`undo.${name}`, { n });
  });
  const detail = [
    t('undo.sure', range),
    warnings,
    plan.isOnePerRevision && t('undo.singly'),
    ' ',
    describeAuthors(changes),
  ];

  const userSignal = session.signal;
  let writing;
  await confirmDialog(label, detail, t('undo.verb'), undefined, async () => {
    // The tab holds one plan, so an unfinished one must not be overwritten. Nothing is written until it is stored.
    if (storedPlan()) return t('undo.busy');
    if (!storePlan(plan)) return t('undo.unsaved');
    writing = write(plan);
    await writing;
    return null;
  });

  if (writing) await report(plan, writing, userSignal);
  return Boolean(writing);
}

// Renders the panel that resumes or discards the stored plan.
function unfinished(plan) {
  async function discard() {
    if (isWriting()) return t('undo.busy');
    if (!(await confirmDialog(t('undo.discard'), t('undo.forget'), t('undo.discard'), 'bad'))) return null;
    storePlan(null);
    return announceEnd();
  }

  async function resume() {
    if (isWriting()) return t('undo.busy');
    const rest = storedPlan();
    if (rest) await report(rest, write(rest), session.signal);
    return announceEnd();
  }

  return panel(
    t('undo.unfinished'),
    h('p', h('strong', displayKey(plan.prefix) || t('all')), ' · ', describeRest(plan), t('undo.kept')),
    h('p.actions', actionButton(t('undo.resume'), resume, { class: 'main' }), actionButton(t('undo.discard'), discard)),
  );
}

function changeBadge({ before, after }) {
  if (!after) return badge('delete', t('deleted'));
  return before ? badge('pen', t('changed')) : badge('plus', t('created'));
}

// Renders a changed key. Its diff is computed when the user expands it.
function differenceItem(change, { from, to }) {
  const name = nameOf(change);
  const ontoggle = ({ target }) => {
    if (target.children.length > 1) return;
    const historyLink = h('a', { href: link('history', name) }, t('screen.history'));
    const before = [[sideTitle(from), historyLink], valueBytes(change.before), change.before?.lease];
    target.append(compare(before, [sideTitle(to), valueBytes(change.after), change.after?.lease]));
  };

  const summary = h(
    'summary',
    changeBadge(change),
    h('span.name', displayKey(name)),
    hasAuthor(change) && h('small', t('author.by', { author: authorsOf(change).join(', ') })),
    change.skipped && h('small', t(`undo.skipped.${change.skipped}`)),
  );
  return h('li', h('details', { ontoggle }, summary));
}

// Renders the first rows of a comparison, and a button for more.
function differenceList(rows, range) {
  const list = h('ul.differences');
  const more = button(t('more'), { onclick: showMore });

  function showMore() {
    const shown = list.children.length;
    list.append(...rows.slice(shown, shown + 5 * PAGE_ROWS).map((row) => differenceItem(row, range)));
    more.hidden = list.children.length === rows.length;
  }

  showMore();
  return [list, more];
}

const chosenOptions = (params) => Object.keys(OPTIONS).filter((name) => params[name]);

// Returns the options with which `kvorum undo` reverts the same changes.
function commandOptions(params, from, to) {
  const interval = to === from + 1 ? `--revision ${to}` : `--since ${from} --until ${to}`;
  return [interval, ...chosenOptions(params).map((name) => `--${OPTIONS[name].replace('_', '-')}`)].join(' ');
}

// Returns the label of the button that undoes `n` changes, which names all that decides what it writes.
function undoLabel(params, revision, n) {
  const scope = params.prefix ? t('undo.under', { prefix: displayKey(params.prefix) }) : t('undo.anywhere');
  const options = chosenOptions(params).map((name) => t(`undo.with.${name}`));
  return t('undo.do', { n, count: count(n), scope, revision }) + options.join('');
}

// Explains why the console offers a command instead of the undo button.
function commandLabel(isComplete, plan) {
  if (!isComplete) return t('undo.run');
  if (!fits(plan)) return t('undo.large');
  if (!session.mayWrite) return t('undo.never');
  return [button(t('undo.on'), { onclick: () => updateSession('session', { writing: true }) }), t('undo.off')];
}

// Resolves both points to revisions, and limits them to the history that exists.
async function resolveInterval(params, signal) {
  const { revision: newest, oldest_revision: oldest } = await latest(signal);
  const [wanted, to] = await Promise.all([
    resolveRevision(params.from.trim(), { newest, isEnd: false }, signal),
    resolveRevision(params.to.trim() || `${newest}`, { newest, isEnd: true }, signal),
  ]);
  if (wanted > to) throw { message: t('undo.order') };
  if (to < oldest) throw { message: t('undo.gone', { start: await describeRevision(oldest, signal) }) };
  return { from: Math.max(oldest, wanted), to, newest, isEarly: wanted < oldest };
}

// Shows the comparison that `params` describe. `compareForm` has them too, until the user edits it.
async function showComparison(box, compareForm, params, signal) {
  const { prefix } = params;
  const { from, to, newest, isEarly } = await resolveInterval(params, signal);
  const [first, last, ranges] = await Promise.all([
    describeRevision(from, signal),
    describeRevision(to, signal),
    readableRanges(signal),
  ]);

  const parameters = { since: from, until: to, revision: newest };
  for (const name of chosenOptions(params)) parameters[OPTIONS[name]] = true;
  const onProgress = (name) => box.replaceChildren(h('p.panel', t('undo.progress', { key: displayKey(name) })));
  const { changes, isComplete } = await readPlan(prefix, parameters, ranges, signal, onProgress);

  const range = { from: first, to: last };
  const pending = changes.filter(({ skipped }) => !skipped);
  const plan = planOf(pending, { prefix, checked: newest, includesExpired: params.unleased });
  const isPossible = isComplete && fits(plan);
  const label = undoLabel(params, from, pending.length);

  async function confirmAndUndo() {
    if (await undo(label, pending, plan, range)) announceEnd();
  }

  function actionView() {
    // An undo to a time before the history starts could delete the whole prefix.
    if (isEarly || storedPlan()) return null;
    if (isComplete && !pending.length) return null;
    if (compareForm.isEdited()) return h('p', badge('warn', t('undo.edited')));
    if (session.writing && isPossible) return h('p', actionButton(label, confirmAndUndo, { class: 'main undo' }));
    return undoCommand(commandLabel(isComplete, plan), prefix, commandOptions(params, from, to));
  }

  // The action changes when the user edits the form, or enables or disables editing.
  const action = h('div');
  const renderAction = () => update(action, actionView());
  renderAction();
  sessionEvents.addEventListener('session', renderAction, { signal });
  for (const event of ['input', 'change']) compareForm.addEventListener(event, renderAction);

  box.replaceChildren(
    panel(
      t('undo.between', range),
      isEarly && h('p', badge('warn', t('undo.early', { start: first }))),
      !isComplete && h('p', badge('warn', t('undo.many'))),
      ranges && h('p', t('undo.part')),
      isComplete && !changes.length && h('p', t('undo.same')),
      pending.some(hasAuthor) && h('p', describeAuthors(pending)),
      action,
      differenceList(changes, range),
    ),
  );
}

function showErrors(box, signal, work) {
  return work.catch((error) => {
    if (!signal.aborted) box.replaceChildren(errorLine(explain(error)));
  });
}

// Renders the form that chooses what to compare. Submitting it puts the choice into the URL. Its method `isEdited`
// returns whether it differs from `params`.
function comparisonForm(params, refresh) {
  const { prefix } = params;
  const go = ({ start, ...values }) => {
    // The displayed prefix may contain escapes, so an unedited one keeps its original bytes.
    const hash = compareLink(start === displayKey(prefix) ? prefix : parseName(start), values);
    if (hash === location.hash) refresh();
    else location.assign(hash);
  };

  const checkbox = (name) =>
    h('label.exact', h('input', { type: 'checkbox', name, checked: params[name] }), ' ', t(`undo.${name}`));
  const fields = [
    field(t('prefix'), { name: 'start', value: displayKey(prefix), placeholder: t('all') }),
    field(t('undo.from'), { name: 'from', value: params.from || '10m ago', required: true }),
    field(t('undo.to'), { name: 'to', value: params.to, placeholder: t('undo.now') }),
    Object.keys(OPTIONS).map(checkbox),
  ];
  const examples = ['10m ago', '09:30', '2026-02-11 09:30'].map((one, at) => [at ? ', ' : ' ', h('code.whole', one)]);
  const node = form(t('undo.compare'), go, fields, '');
  const entries = () => JSON.stringify([...new FormData(node)]);
  const initial = entries();

  const view = h('div.compare', panel(t('undo.title'), node, h('small', t('undo.forms'), examples)));
  return Object.assign(view, { isEdited: () => entries() !== initial });
}

// Renders the comparison form, with the comparison in the URL below it, or else with recent deletions above it.
// `refresh` renders it again.
export function overview({ query, prefix = '' }, signal, refresh) {
  const params = { prefix, from: query.get('from') ?? '', to: query.get('to') ?? '' };
  for (const name in OPTIONS) params[name] = query.has(name);

  undoEvents.addEventListener('end', refresh, { signal });

  const box = h('div', h('p.panel', t('loading')));
  const compareForm = comparisonForm(params, refresh);
  if (params.from) showErrors(box, signal, showComparison(box, compareForm, params, signal));
  else showErrors(box, signal, showDeletions(box, signal));

  const plan = storedPlan();
  const panels = params.from ? [compareForm, box] : [h('div.deletions', box), compareForm];
  return plan ? [h('div.compare', unfinished(plan)), ...panels] : panels;
}
