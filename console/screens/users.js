// Users and roles. Changes are etcd's calls in JSON, which has keys in base64.

import { behind, call, changes, get, keyOf, nameIn, nameOf, poll, rangeOf, session, shown } from '../api.js';
import { badge, button, code, dialog, field, form, h, head, panel, table, tool, update } from '../dom.js';
import { add, explain, t } from '../i18n.js';

const PAUSE = 5_000;
// MOST users and roles are shown.
const MOST = 250;
// BUILT_IN roles need not be listed.
const BUILT_IN = ['root', 'kvorum:monitoring'];

add('users.', {
  title: ['Users and roles', '用户与角色'],
  asked: ['Every caller has to log in.', '所有调用方都必须登录。'],
  free: ['Nobody has to log in, and everybody may do everything.', '无需登录，任何人都可执行任何操作。'],
  enable: ['Once your programs have users, require logins with:', '为各程序创建用户后，用此命令要求登录：'],
  own: [' You see only yourself; root sees everybody.', '您只能看到自己，root 可查看全部。'],
  role: ['Roles', '角色'],
  right: ['Rights', '权限'],
  edit: ['Edit {name}', '编辑 {name}'],
  delete: ['Delete {name}', '删除 {name}'],
  give: ['Grant {name} a right', '授予 {name} 权限'],
  take: ['Revoke a right of {name}', '撤销 {name} 的权限'],
  newUser: ['New user', '新建用户'],
  newRole: ['New role', '新建角色'],
  stays: ['Leave this empty to keep the password.', '留空则保留原密码。'],
  bare: ['Without one, the user logs in by certificate only.', '留空则只能用证书登录。'],
  fixed: ['root and built-in roles cannot be changed', 'root 及内置角色不可更改'],
  ask: ['Who may do what?', '谁可以做什么？'],
  answer: ['Check', '查询'],
  yes: ['Yes, {user} may {may}, by the {n|role|roles} {roles}.', '是，{user} 可以{may}，依据角色 {roles}。'],
  no: ['No, {user} may not {may}.', '否，{user} 不可以{may}。'],
  READ: ['read {keys}', '读取{keys}'],
  WRITE: ['write {keys}', '写入{keys}'],
  READWRITE: ['read and write {keys}', '读写{keys}'],
  key: ['the key {start}', '键 {start}'],
  prefix: ['keys that begin with {start}', '以 {start} 开头的键'],
  range: ['keys from {start} to before {end}', '从 {start} 到 {end}（不含）的键'],
  from: ['keys from {start} on', '从 {start} 起的键'],
  all: ['all keys', '所有键'],
  start: ['Key or prefix', '键或前缀'],
});
add('error.', {
  9: ['', '当前状态不允许此操作'],
  user_not_found: ['', '没有该用户'],
});

const reason = (error) => explain({ ...error,
  message: error.message.replace('invalid auth management', t('users.fixed')) });

// Keys of a right: the first, and the one behind the last, which is empty for a single key.

// LEAST is the least key, and as an end none.
const LEAST = '\0';

// rightOf reads a right from a form.
function rightOf({ permType, extent, start = '' }) {
  const key = keyOf(nameOf(start));
  return extent === 'key' ? { permType, key: btoa(key) }
    : { permType, key: btoa(key || LEAST), range_end: btoa(behind(key) || LEAST) };
}

// etcdsOf writes a right of `/v1/auth/policy` as etcd's calls take it.
const etcdsOf = ({ permission, key_base64: key, start_base64: start, end_base64: end = btoa(LEAST) }) =>
  ({ permType: permission.replace('_', '').toUpperCase(), key: key ?? start, range_end: key ? '' : end });

// extentOf names the kind of a range.
const extentOf = ({ key, range_end: end }) =>
  (end ? rangeOf({ start_base64: key, end_base64: end === btoa(LEAST) ? '' : end }).kind : 'key');

// phrase says a right, with its keys as code; `within` puts a sentence around it.
function phrase(right, within = (may) => may) {
  const keys = t(`users.${extentOf(right)}`, { start: '\0', end: '\0' });
  const names = ['', right.key, right.range_end].map((key) => key && h('code.name', shown(nameIn(atob(key)))));
  return within(t(`users.${right.permType ?? 'READ'}`, { keys })).split('\0').map((part, at) => [names[at], part]);
}

// named names a user or a role as calls do.
const named = (kind, name) => (kind === 'user' ? { name } : { role: name });

// Forms.

const text = (label, given) => field(t(label), { required: true, ...given });
const choice = (label, given, ...options) => field(t(label), h('select', given, options.map((value) =>
  h('option', { value }, t(`users.${value}`, { keys: '', start: '…' })))));

// rightFields ask for a right to keys.
function rightFields(...rights) {
  const start = text('users.start', { name: 'start' });
  const onchange = ({ target }) => {
    start.lastChild.disabled = target.value === 'all';
  };
  return [choice('users.right', { name: 'permType' }, ...rights),
    choice('place.keys', { name: 'extent', onchange }, 'key', 'prefix', 'all'), start];
}

export function show(place, { root, signal }) {
  // Users and roles are names, each with what it has.
  let known = null;
  const [top, body, lists, answer] = [h('div'), h('div'), h('div'), h('p', { role: 'status' })];
  const split = h('div.split', { key: 'split' }, panel(t('users.ask'), form(t('users.answer'), can,
    [text('name', { name: 'user', value: session.user }), rightFields('READ', 'WRITE')]), answer), lists);
  root.append(top, body);

  async function can(given) {
    const { user, permType, extent, start = '' } = given;
    const query = new URLSearchParams({ user, permission: permType.toLowerCase(), [extent === 'key' ? extent : 'prefix']: start });
    const { ok, data, error } = await get(`/v1/auth/can?${query}`, { signal });
    update(answer, ok && badge(data.allowed ? 'ok' : 'bad', phrase(rightOf(given), (may) =>
      t(data.allowed ? 'users.yes' : 'users.no', { user, may, n: data.roles.length, roles: data.roles.join(', ') }))));
    return ok ? '' : explain(error);
  }

  // open shows a form whose `steps` are changes, `[path, body]`.
  function open(title, verb, fields, steps, kind) {
    const done = new Set();
    const node = dialog(title, form(verb, async (given) => {
      for (const step of steps(given)) {
        // After a refusal the rest is tried again, and not what was done.
        const name = JSON.stringify(step);
        if (done.has(name)) continue;
        const { ok, error } = await call('POST', `/v3/auth/${step[0]}`, { body: step[1] });
        if (!ok) return reason(error);
        done.add(name);
      }
      return node.close();
    }, fields, kind));
    node.closed.then(() => look(true));
  }

  const remove = (words, path, change, why) =>
    tool('delete', words, () => open(words, words, why && h('p', why()), () => [[path, change]], 'bad'));

  function editUser(user, had = []) {
    const roles = [...new Set([...BUILT_IN, ...known.roles.map(([name]) => name)])];
    open(user ? t('users.edit', { name: user }) : t('users.newUser'), t('save'), [
      !user && text('name', { name: 'name' }),
      field(t('login.password'), { name: 'password', type: 'password', autocomplete: 'new-password' }, t(user ? 'users.stays' : 'users.bare')),
      h('div.field', { role: 'group', 'aria-label': t('users.role') }, h('span', t('users.role')), roles.map((role) =>
        h('label', h('input', { type: 'checkbox', name: `role ${role}`, checked: had.includes(role) }), ' ', role))),
    ], ({ name = user, password, ...given }) => [
      !user && ['user/add', password ? { name, password } : { name, options: { no_password: true } }],
      user && password && ['user/changepw', { name, password }],
      ...roles.filter((role) => (`role ${role}` in given) !== had.includes(role)).map((role) =>
        (had.includes(role) ? ['user/revoke', { name, role }] : ['user/grant', { user: name, role }])),
    ].filter(Boolean));
  }

  const addRight = (role) => open(role ? t('users.give', { name: role }) : t('users.newRole'), t('save'),
    [!role && text('name', { name: 'name' }), rightFields('READ', 'WRITE', 'READWRITE')], ({ name = role, ...given }) =>
      [!role && ['role/add', { name }], ['role/grant', { name, perm: rightOf(given) }]].filter(Boolean));

  const rightItem = (role, right, mayEdit) => h('li', phrase(right), ' ', mayEdit && remove(t('users.take', { name: role }),
    'role/revoke', { role, key: right.key, range_end: right.range_end }, () => phrase(right)));

  function draw() {
    const { enabled, isAll, users, roles } = known;
    const mayEdit = session.writing && isAll;
    const list = (kind, names, title, column, words, edit, cellOf) => names.length > 0 && panel(t(title),
      table(t(title), [[t('name'), 'name'], [t(column), 'name']], names.slice(0, MOST).map(([name, details]) => ({ key: name, cells: [
        [h('strong', name), ' ', mayEdit && [tool('pen', t(words, { name }), () => edit(name, details.roles)),
          remove(t('users.delete', { name }), `${kind}/delete`, named(kind, name))]], cellOf(details, name)] }))),
      names.length > MOST && `+ ${names.length - MOST}`);
    update(top, head(t('users.title'), [t(enabled ? 'users.asked' : 'users.free'), !isAll && t('users.own')], mayEdit && [
      button(t('users.newRole'), { onclick: () => addRight() }), button(t('users.newUser'), { class: 'main', onclick: () => editUser() })]));
    update(body, !enabled && h('div', t('users.enable'), code('kvorum auth enable')), users.length + roles.length > 0 && split);
    update(lists, list('user', users, 'place.users', 'users.role', 'users.edit', editUser, (details) => details.roles?.join(', ')),
      list('role', roles, 'users.role', 'users.right', 'users.give', addRight, ({ perm = [] }, name) =>
        h('ul', perm.map((right) => rightItem(name, right, mayEdit)))));
  }

  async function look(isNew) {
    const status = await call('POST', '/v3/auth/status', { body: {}, reads: true, signal });
    const revision = status.data?.authRevision;
    if (known && !isNew && (!status.ok || revision === known.revision)) return;
    const { data, status: answered, error } = await get('/v1/auth/policy', { signal });
    if (signal.aborted) return;
    if (data) {
      const users = Object.entries(data.users).map(([name, roles]) => [name, { roles }]);
      const rightsOf = (name, rights) => (name === 'root' ? [{ permission: 'read_write', start_base64: '' }] : rights).map(etcdsOf);
      const roles = Object.entries(data.roles).map(([name, rights]) => [name, { perm: rightsOf(name, rights) }]);
      known = { enabled: data.enabled, revision, isAll: data.all, users, roles };
      draw();
    } else if (answered || !known) {
      known = null;
      update(top, head(t('users.title'), reason(error)));
      update(body);
    }
  }

  changes.addEventListener('session', look, { signal });
  poll(PAUSE, signal, look);
}
