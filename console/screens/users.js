// Users screen: users, roles and permissions. Changes go through etcd's JSON API, which takes keys in base64.

import {
  decodeKey, displayKey, encodeKey, get, parseName, poll, prefixEnd, rangeOf, request, session, sessionEvents,
} from '../api.js';
import {
  TARGET, badge, button, code, dialog, empty, field, form, h, header, iconButton, moreRows, panel, table, update,
} from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';

const POLL_INTERVAL = 5_000;
// Rows of each table at first, and added by each "Show more".
const PAGE_SIZE = 100;
// Roles that exist even if the policy does not list them.
const BUILT_IN = ['root', 'kvorum:monitoring'];
// The steps that a form sends only once, each with the fields that it saves.
const FINAL_STEPS = { 'user/add': ['name', 'password'], 'user/changepw': ['password'], 'role/add': ['name'] };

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
  keeps: ['The user root must keep the role root while authentication is enabled. Nothing was changed.', '启用身份认证期间，root 必须保留 root 角色。未做任何更改。'],
  never: ['The user {name} was created without a password, and cannot get one. Delete the user and create it again. Nothing was changed.', '{name} 创建时未设密码，无法再设置。请删除该用户后重新创建。未做任何更改。'],
  partly: ['Only part of the change was saved. {reason}', '仅保存了部分更改。{reason}'],
  adds: ['The role keeps the permissions that it has. To reduce one, revoke it first.', '该角色保留已有权限。如需缩小权限，请先撤销。'],
  unmatched: ['No user or role matches this search', '没有匹配的用户或角色'],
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

const reason = (error) =>
  explain({ ...error, message: error.message.replace('invalid auth management', t('users.fixed')) });

// A permission covers the keys from `key` up to the exclusive `range_end`, which is empty for a single key.

// The smallest key. As a range end, it means unbounded.
const MIN_KEY = '\0';

// Builds a permission from form values.
function permissionOf({ permType, extent, start = '' }) {
  const key = decodeKey(parseName(start));
  if (extent === 'key') return { permType, key: btoa(key) };
  return { permType, key: btoa(key || MIN_KEY), range_end: btoa(prefixEnd(key) || MIN_KEY) };
}

// Converts a permission from `/v1/auth/policy` to etcd's format.
const toEtcdPermission = ({ permission, key_base64: key, start_base64: start, end_base64: end = btoa(MIN_KEY) }) => ({
  permType: permission.replace('_', '').toUpperCase(),
  key: key ?? start,
  range_end: key ? '' : end,
});

// Converts a role's permissions to etcd's format. The root role has all permissions, whatever the policy lists.
function permissionsOf(role, listed) {
  const permissions = role === 'root' ? [{ permission: 'read_write', start_base64: '' }] : listed;
  return permissions.map(toEtcdPermission);
}

// Returns the permission to grant, so that a role gains `perm` and keeps those `held`. A grant replaces the permission
// on the same keys.
function combined(perm, held) {
  const rangeId = ({ key, range_end: end }) => `${key || btoa(MIN_KEY)} ${end ?? ''}`;
  const hasOther = held.some((one) => rangeId(one) === rangeId(perm) && one.permType !== perm.permType);
  return hasOther ? { ...perm, permType: 'READWRITE' } : perm;
}

// Returns the kind of a permission's range.
function extentOf({ key, range_end: end }) {
  if (!end) return 'key';
  return rangeOf({ start_base64: key, end_base64: end === btoa(MIN_KEY) ? '' : end }).kind;
}

// Describes a permission, with its keys as code. `wrap` embeds it in a sentence.
function describe(perm, wrap = (may) => may) {
  // NUL marks the places in the sentence where the keys go.
  const keys = t(`users.${extentOf(perm)}`, { start: '\0', end: '\0' });
  const names = ['', perm.key, perm.range_end].map((key) => key && h('code.name', displayKey(encodeKey(atob(key)))));
  const sentence = wrap(t(`users.${perm.permType ?? 'READ'}`, { keys }));
  return sentence.split('\0').map((part, at) => [names[at], part]);
}

// Returns the request body that identifies a user or role.
const named = (kind, name) => (kind === 'user' ? { name } : { role: name });

// Returns the lowercase text by which a user or role is found: its name, and its roles or the keys of its permissions.
function searchTextOf([name, { roles = [], perm = [] }]) {
  return [name, ...roles, ...perm.map(({ key }) => displayKey(encodeKey(atob(key))))].join('\n').toLowerCase();
}

// Returns the response to a request that a form depends on, or throws its error for the form to show.
async function read(path) {
  const { data, error } = await get(path);
  if (error) throw error;
  return data;
}

// Returns the roles that a user has now.
async function currentRoles(name) {
  const { all, users } = await read('/v1/auth/policy');
  if (!all) throw { code: 'permission_denied' };
  return Object.hasOwn(users, name) ? users[name] : [];
}

// Throws if a change to an existing user is bound to fail. It takes several requests, which cannot be rolled back.
async function checkUserChange(name, { hasPassword, losesRoot }) {
  if (name === 'root' && losesRoot && (await read('/v1/auth/policy')).enabled) throw { message: t('users.keeps') };
  if (!hasPassword) return;

  // As in etcd, the cluster accepts a password for such a user, and then rejects every login.
  const user = await read(`/v1/auth/can?${new URLSearchParams({ user: name, permission: 'read', prefix: '' })}`);
  if (user.has_password === false) throw { message: t('users.never', { name }) };
}

// Forms.

const text = (label, props) => field(t(label), { required: true, ...props });
const choice = (label, props, ...options) =>
  field(
    t(label),
    h('select', props, options.map((value) => h('option', { value }, t(`users.${value}`, { keys: '', start: '…' })))),
  );

// Renders the form fields for a permission.
function permissionFields(...permissions) {
  const start = text('users.start', { name: 'start' });
  const onchange = ({ target }) => {
    start.lastChild.disabled = target.value === 'all';
  };
  return [
    choice('users.permissions', { name: 'permType' }, ...permissions),
    choice('screen.keys', { name: 'extent', onchange }, 'key', 'prefix', 'all'),
    start,
  ];
}

export function show(route, { root, signal }) {
  // Users and roles are `[name, details]` pairs.
  let policy = null;
  let limit = PAGE_SIZE;

  const top = h('div');
  const body = h('div');
  const lists = h('div');
  const result = h('p', { role: 'status' });
  const checkFields = [text('name', { name: 'user', value: session.user }), permissionFields('READ', 'WRITE')];
  const checkForm = form(t('users.answer'), checkPermission, checkFields);
  const search = field(t('search'), { type: 'search', oninput: draw });
  const split = h('div.split', { key: 'split' }, panel(t('users.ask'), checkForm, result), h('div', search, lists));
  root.append(top, body);

  async function checkPermission(values) {
    const { user, permType, extent, start = '' } = values;
    const query = new URLSearchParams({ user, permission: permType.toLowerCase() });
    const keys = `${extent === 'key' ? extent : 'prefix'}=${parseName(start)}`;
    const { ok, data, error } = await get(`/v1/auth/can?${query}&${keys}`, { signal });
    if (!ok) {
      update(result);
      return explain(error);
    }

    const { allowed, roles } = data;
    const verdict = (may) =>
      t(allowed ? 'users.yes' : 'users.no', { user, may, n: roles.length, roles: roles.join(', ') });
    update(result, badge(allowed ? 'ok' : 'bad', describe(permissionOf(values), verdict)));
    return '';
  }

  // Opens a form. On submit, sends the requests that `steps` returns, each `[path, body]`.
  function open(title, verb, fields, steps, kind) {
    const done = new Set();

    async function submit(values) {
      for (const [path, body] of await steps(values)) {
        if (path in FINAL_STEPS && done.has(path)) continue;
        const { ok, error } = await request('POST', `/v3/auth/${path}`, { body });
        if (!ok) return done.size ? t('users.partly', { reason: reason(error) }) : reason(error);

        // If a later step fails, the form stays open and must go on showing what was saved.
        done.add(path);
        for (const name of FINAL_STEPS[path] ?? []) node.querySelector(`[name=${name}]`).readOnly = true;
      }
      return node.close();
    }

    const node = dialog(title, form(verb, submit, fields, kind));
    node.closed.then(() => refresh(true));
  }

  // Renders a button that sends `change` to `path` after a confirmation. `detail` returns the text to confirm.
  function remove(label, path, change, detail) {
    const confirm = () => open(label, label, detail && h('p', detail()), () => [[path, change]], 'bad');
    return iconButton('delete', label, confirm);
  }

  function editUser(user, granted = []) {
    const roles = [...new Set([...BUILT_IN, ...policy.roles.map(([name]) => name)])];
    const checkbox = (role) =>
      h('label', h('input', { type: 'checkbox', name: `role ${role}`, checked: granted.includes(role) }), ' ', role);
    const fields = [
      !user && text('name', { name: 'name' }),
      field(
        t('login.password'),
        { name: 'password', type: 'password', autocomplete: 'new-password' },
        t(user ? 'users.stays' : 'users.bare'),
      ),
      h('div.field', { role: 'group', 'aria-label': t('users.role') }, h('span', t('users.role')), roles.map(checkbox)),
    ];

    // The roles whose checkbox has changed in any attempt to save. The others stay as they are, even if another client
    // has changed them.
    const edited = new Set();

    async function stepsOf({ name = user, password, ...values }) {
      const isWanted = (role) => `role ${role}` in values;
      for (const role of roles) if (isWanted(role) !== granted.includes(role)) edited.add(role);

      // An earlier attempt may have saved a part, even if its response was lost.
      const held = await currentRoles(name);
      const added = roles.filter((role) => edited.has(role) && isWanted(role) && !held.includes(role));
      const revoked = held.filter((role) => edited.has(role) && !isWanted(role));
      const grants = added.map((role) => ['user/grant', { user: name, role }]);
      const revoke = (role) => ['user/revoke', { name, role }];
      if (!user) {
        const credentials = password ? { password } : { options: { no_password: true } };
        return [['user/add', { name, ...credentials }], ...grants, ...revoked.map(revoke)];
      }

      const losesRoot = revoked.includes('root');
      await checkUserChange(name, { hasPassword: password !== '', losesRoot });

      // A new password ends the user's logins, so it follows what may fail. Only the role root goes later, because
      // users who edit themselves need it until the end.
      const steps = [...grants, ...revoked.filter((role) => role !== 'root').map(revoke)];
      if (password) steps.push(['user/changepw', { name, password }]);
      if (losesRoot) steps.push(revoke('root'));
      return steps;
    }

    open(user ? t('users.edit', { name: user }) : t('users.newUser'), t('save'), fields, stepsOf);
  }

  // Grants a permission to `role`, or creates a role with its first permission.
  function addPermission(role) {
    const fields = [
      role ? h('p', t('users.adds')) : text('name', { name: 'name' }),
      permissionFields('READ', 'WRITE', 'READWRITE'),
    ];

    async function stepsOf({ name, ...values }) {
      const perm = permissionOf(values);
      if (!role) return [['role/add', { name }], ['role/grant', { name, perm }]];

      // The role may have gained a permission since the screen was drawn.
      const held = (await read('/v1/auth/policy')).roles[role] ?? [];
      return [['role/grant', { name: role, perm: combined(perm, held.map(toEtcdPermission)) }]];
    }

    open(role ? t('users.give', { name: role }) : t('users.newRole'), t('save'), fields, stepsOf);
  }

  const mayEdit = () => session.writing && policy.isAll;

  function permissionItem(role, perm) {
    const change = { role, key: perm.key, range_end: perm.range_end };
    const revoke = mayEdit() && remove(t('users.take', { name: role }), 'role/revoke', change, () => describe(perm));
    return h('li', describe(perm), ' ', revoke);
  }

  function showMore() {
    limit += PAGE_SIZE;
    draw();
  }

  // Renders the table of users or of roles. `cellOf` renders the second column, and `edit` opens the form for a row.
  function listView(all, { kind, title, column, editLabel, edit, cellOf }) {
    const wanted = search.lastChild.value.toLowerCase();
    const entries = all.filter((entry) => searchTextOf(entry).includes(wanted));
    if (!entries.length) return null;

    const rows = entries.slice(0, limit).map(([name, details]) => {
      const actions = mayEdit() && [
        iconButton('pen', t(editLabel, { name }), () => edit(name, details.roles)),
        remove(t('users.delete', { name }), `${kind}/delete`, named(kind, name)),
      ];
      return { key: name, cells: [[h('strong', name), ' ', actions], cellOf(details, name)] };
    });
    const columns = [[t('name'), 'name'], [t(column), 'name']];
    const rest = entries.length > limit && moreRows(limit, entries.length, showMore);
    return panel(t(title), table(t(title), columns, rows), rest);
  }

  function draw() {
    const { enabled, isAll, users, roles } = policy;
    const lead = [t(enabled ? 'users.asked' : 'users.free'), !isAll && t('users.own')];
    const actions = mayEdit() && [
      button(t('users.newRole'), { onclick: () => addPermission() }),
      button(t('users.newUser'), { class: 'main', onclick: () => editUser() }),
    ];
    update(top, header(t('users.title'), lead, actions));
    update(
      body,
      !enabled && h('div', t('users.enable'), code(`kvorum auth enable ${TARGET}`)),
      users.length + roles.length > 0 && split,
    );

    const userList = listView(users, {
      kind: 'user',
      title: 'screen.users',
      column: 'users.role',
      editLabel: 'users.edit',
      edit: editUser,
      cellOf: (details) => details.roles?.join(', '),
    });
    const roleList = listView(roles, {
      kind: 'role',
      title: 'users.role',
      column: 'users.permissions',
      editLabel: 'users.give',
      edit: addPermission,
      cellOf: ({ perm = [] }, name) => h('ul', perm.map((one) => permissionItem(name, one))),
    });
    update(lists, userList, roleList, !userList && !roleList && empty(t('users.unmatched')));
  }

  async function refresh(force) {
    // Unless forced, reload the policy only if its revision has changed.
    const status = await request('POST', '/v3/auth/status', { body: {}, reads: true, signal });
    const revision = status.data?.authRevision;
    if (policy && !force && (!status.ok || revision === policy.revision)) return;

    const { data, status: httpStatus, error } = await get('/v1/auth/policy', { signal });
    if (signal.aborted) return;
    if (data) {
      const users = Object.entries(data.users).map(([name, roles]) => [name, { roles }]);
      const roles = Object.entries(data.roles).map(([name, permissions]) => [
        name,
        { perm: permissionsOf(name, permissions) },
      ]);
      policy = { enabled: data.enabled, revision, isAll: data.all, users, roles };
      draw();
    } else if (httpStatus || !policy) {
      // An error response discards the policy. If no node responded, the last one stays on the screen.
      policy = null;
      update(top, header(t('users.title'), reason(error)));
      update(body);
    }
  }

  sessionEvents.addEventListener('session', refresh, { signal });
  poll(POLL_INTERVAL, signal, refresh);
}
