// Users screen: users, roles and permissions. Changes go through etcd's JSON API, which takes keys in base64.

import { decodeKey, displayKey, encodeKey, get, nameOf, poll, prefixEnd, rangeOf, request, session, sessionEvents } from '../api.js';
import { TARGET, badge, button, code, dialog, field, form, h, header, iconButton, panel, table, update } from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';

const POLL_INTERVAL = 5_000;
// The maximum number of users, and of roles, shown.
const MAX_ROWS = 250;
// Roles that exist even if the policy does not list them.
const BUILT_IN = ['root', 'kvorum:monitoring'];

addTexts('users.', {
  title: ['Users and roles', '用户与角色'],
  asked: ['Authentication is enabled.', '已启用身份认证。'],
  free: ['Authentication is disabled: every client has full access.', '未启用身份认证，所有客户端都拥有全部权限。'],
  enable: ['Create users for your applications, then enable authentication:', '为各应用创建用户后，用此命令启用身份认证：'],
  own: [' You can see only your own user; root can see all users.', '您只能看到自己，root 可查看全部。'],
  role: ['Roles', '角色'],
  permissions: ['Permissions', '权限'],
  edit: ['Edit {name}', '编辑 {name}'],
  delete: ['Delete {name}', '删除 {name}'],
  give: ['Grant a permission to {name}', '授予 {name} 权限'],
  take: ['Revoke a permission from {name}', '撤销 {name} 的权限'],
  newUser: ['New user', '新建用户'],
  newRole: ['New role', '新建角色'],
  stays: ['Leave this empty to keep the password.', '留空则保留原密码。'],
  bare: ['Without a password, the user can authenticate only with a client certificate.', '留空则只能使用客户端证书认证。'],
  fixed: ['root and built-in roles cannot be changed', 'root 及内置角色不可更改'],
  ask: ['Check a permission', '权限检查'],
  answer: ['Check', '查询'],
  yes: ['Yes, {user} may {may}, through the {n|role|roles} {roles}.', '是，{user} 可以{may}，依据角色 {roles}。'],
  no: ['No, {user} may not {may}.', '否，{user} 不可以{may}。'],
  READ: ['read {keys}', '读取{keys}'],
  WRITE: ['write {keys}', '写入{keys}'],
  READWRITE: ['read and write {keys}', '读写{keys}'],
  key: ['the key {start}', '键 {start}'],
  prefix: ['keys with the prefix {start}', '前缀为 {start} 的键'],
  range: ['keys from {start} to {end} (exclusive)', '从 {start} 到 {end}（不含）的键'],
  from: ['keys from {start} onwards', '从 {start} 起的键'],
  all: ['all keys', '所有键'],
  start: ['Key or prefix', '键或前缀'],
});
addTexts('error.', {
  9: ['', '当前状态不允许此操作'],
  user_not_found: ['', '没有该用户'],
});

const reason = (error) => explain({ ...error,
  message: error.message.replace('invalid auth management', t('users.fixed')) });

// A permission covers the keys from `key` up to the exclusive `range_end`, which is empty for a single key.

// The smallest key. As a range end, it means unbounded.
const MIN_KEY = '\0';

// Builds a permission from form values.
function permissionOf({ permType, extent, start = '' }) {
  const key = decodeKey(nameOf(start));
  return extent === 'key' ? { permType, key: btoa(key) }
    : { permType, key: btoa(key || MIN_KEY), range_end: btoa(prefixEnd(key) || MIN_KEY) };
}

// Converts a permission from `/v1/auth/policy` to etcd's format.
const toEtcdPermission = ({ permission, key_base64: key, start_base64: start, end_base64: end = btoa(MIN_KEY) }) =>
  ({ permType: permission.replace('_', '').toUpperCase(), key: key ?? start, range_end: key ? '' : end });

// Returns the kind of a permission's range.
const extentOf = ({ key, range_end: end }) =>
  (end ? rangeOf({ start_base64: key, end_base64: end === btoa(MIN_KEY) ? '' : end }).kind : 'key');

// Describes a permission, with its keys as code. `wrap` embeds it in a sentence.
function describe(perm, wrap = (may) => may) {
  const keys = t(`users.${extentOf(perm)}`, { start: '\0', end: '\0' });
  const names = ['', perm.key, perm.range_end].map((key) => key && h('code.name', displayKey(encodeKey(atob(key)))));
  return wrap(t(`users.${perm.permType ?? 'READ'}`, { keys })).split('\0').map((part, at) => [names[at], part]);
}

// Returns the request body that identifies a user or role.
const named = (kind, name) => (kind === 'user' ? { name } : { role: name });

// Forms.

const text = (label, props) => field(t(label), { required: true, ...props });
const choice = (label, props, ...options) => field(t(label), h('select', props, options.map((value) =>
  h('option', { value }, t(`users.${value}`, { keys: '', start: '…' })))));

// Renders the form fields for a permission.
function permissionFields(...permissions) {
  const start = text('users.start', { name: 'start' });
  const onchange = ({ target }) => {
    start.lastChild.disabled = target.value === 'all';
  };
  return [choice('users.permissions', { name: 'permType' }, ...permissions),
    choice('screen.keys', { name: 'extent', onchange }, 'key', 'prefix', 'all'), start];
}

export function show(route, { root, signal }) {
  // Users and roles are `[name, details]` pairs.
  let policy = null;
  const [top, body, lists, result] = [h('div'), h('div'), h('div'), h('p', { role: 'status' })];
  const split = h('div.split', { key: 'split' }, panel(t('users.ask'), form(t('users.answer'), checkPermission,
    [text('name', { name: 'user', value: session.user }), permissionFields('READ', 'WRITE')]), result), lists);
  root.append(top, body);

  async function checkPermission(values) {
    const { user, permType, extent, start = '' } = values;
    const query = new URLSearchParams({ user, permission: permType.toLowerCase(), [extent === 'key' ? extent : 'prefix']: start });
    const { ok, data, error } = await get(`/v1/auth/can?${query}`, { signal });
    update(result, ok && badge(data.allowed ? 'ok' : 'bad', describe(permissionOf(values), (may) =>
      t(data.allowed ? 'users.yes' : 'users.no', { user, may, n: data.roles.length, roles: data.roles.join(', ') }))));
    return ok ? '' : explain(error);
  }

  // Opens a form. On submit, sends the requests that `steps` returns, each `[path, body]`.
  function open(title, verb, fields, steps, kind) {
    const done = new Set();
    const node = dialog(title, form(verb, async (values) => {
      for (const step of steps(values)) {
        // After an error, resubmitting skips the steps that succeeded.
        const name = JSON.stringify(step);
        if (done.has(name)) continue;
        const { ok, error } = await request('POST', `/v3/auth/${step[0]}`, { body: step[1] });
        if (!ok) return reason(error);
        done.add(name);
      }
      return node.close();
    }, fields, kind));
    node.closed.then(() => refresh(true));
  }

  const remove = (label, path, change, detail) =>
    iconButton('delete', label, () => open(label, label, detail && h('p', detail()), () => [[path, change]], 'bad'));

  function editUser(user, granted = []) {
    const roles = [...new Set([...BUILT_IN, ...policy.roles.map(([name]) => name)])];
    open(user ? t('users.edit', { name: user }) : t('users.newUser'), t('save'), [
      !user && text('name', { name: 'name' }),
      field(t('login.password'), { name: 'password', type: 'password', autocomplete: 'new-password' }, t(user ? 'users.stays' : 'users.bare')),
      h('div.field', { role: 'group', 'aria-label': t('users.role') }, h('span', t('users.role')), roles.map((role) =>
        h('label', h('input', { type: 'checkbox', name: `role ${role}`, checked: granted.includes(role) }), ' ', role))),
    ], ({ name = user, password, ...values }) => [
      !user && ['user/add', password ? { name, password } : { name, options: { no_password: true } }],
      user && password && ['user/changepw', { name, password }],
      ...roles.filter((role) => (`role ${role}` in values) !== granted.includes(role)).map((role) =>
        (granted.includes(role) ? ['user/revoke', { name, role }] : ['user/grant', { user: name, role }])),
    ].filter(Boolean));
  }

  const addPermission = (role) => open(role ? t('users.give', { name: role }) : t('users.newRole'), t('save'),
    [!role && text('name', { name: 'name' }), permissionFields('READ', 'WRITE', 'READWRITE')], ({ name = role, ...values }) =>
      [!role && ['role/add', { name }], ['role/grant', { name, perm: permissionOf(values) }]].filter(Boolean));

  const permissionItem = (role, perm, mayEdit) => h('li', describe(perm), ' ', mayEdit && remove(t('users.take', { name: role }),
    'role/revoke', { role, key: perm.key, range_end: perm.range_end }, () => describe(perm)));

  function draw() {
    const { enabled, isAll, users, roles } = policy;
    const mayEdit = session.writing && isAll;
    const list = (kind, names, title, column, label, edit, cellOf) => names.length > 0 && panel(t(title),
      table(t(title), [[t('name'), 'name'], [t(column), 'name']], names.slice(0, MAX_ROWS).map(([name, details]) => ({ key: name, cells: [
        [h('strong', name), ' ', mayEdit && [iconButton('pen', t(label, { name }), () => edit(name, details.roles)),
          remove(t('users.delete', { name }), `${kind}/delete`, named(kind, name))]], cellOf(details, name)] }))),
      names.length > MAX_ROWS && `+ ${names.length - MAX_ROWS}`);
    update(top, header(t('users.title'), [t(enabled ? 'users.asked' : 'users.free'), !isAll && t('users.own')], mayEdit && [
      button(t('users.newRole'), { onclick: () => addPermission() }), button(t('users.newUser'), { class: 'main', onclick: () => editUser() })]));
    update(body, !enabled && h('div', t('users.enable'), code(`kvorum auth enable ${TARGET}`)), users.length + roles.length > 0 && split);
    update(lists, list('user', users, 'screen.users', 'users.role', 'users.edit', editUser, (details) => details.roles?.join(', ')),
      list('role', roles, 'users.role', 'users.permissions', 'users.give', addPermission, ({ perm = [] }, name) =>
        h('ul', perm.map((perm) => permissionItem(name, perm, mayEdit)))));
  }

  async function refresh(force) {
    const status = await request('POST', '/v3/auth/status', { body: {}, reads: true, signal });
    const revision = status.data?.authRevision;
    if (policy && !force && (!status.ok || revision === policy.revision)) return;
    const { data, status: httpStatus, error } = await get('/v1/auth/policy', { signal });
    if (signal.aborted) return;
    if (data) {
      const users = Object.entries(data.users).map(([name, roles]) => [name, { roles }]);
      const permissionsOf = (name, permissions) => (name === 'root' ? [{ permission: 'read_write', start_base64: '' }] : permissions).map(toEtcdPermission);
      const roles = Object.entries(data.roles).map(([name, permissions]) => [name, { perm: permissionsOf(name, permissions) }]);
      policy = { enabled: data.enabled, revision, isAll: data.all, users, roles };
      draw();
    } else if (httpStatus || !policy) {
      policy = null;
      update(top, header(t('users.title'), reason(error)));
      update(body);
    }
  }

  sessionEvents.addEventListener('session', refresh, { signal });
  poll(POLL_INTERVAL, signal, refresh);
}
