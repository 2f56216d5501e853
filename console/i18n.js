// Localization. Each text is an English and Chinese pair, so that neither can be omitted. Screens add their own.

const texts = new Map();

// Matches `{name}`, or the plural form `{name|one|many}`.
const PLACEHOLDER = /\{(\w+)(?:\|([^|}]*)\|([^}]*))?\}/g;

// The path under which a proxy serves the node, such as `/kv`; empty at the root. Settings are stored under it, because
// another path of this origin may lead to another cluster.
export const BASE_PATH = new URL('..', import.meta.url).pathname.slice(0, -1);

// Returns a saved setting, or null if it is unset or the browser blocks storage.
export function loadSetting(name, storage = 'localStorage') {
  try {
    return window[storage].getItem(BASE_PATH + name);
  } catch {
    return null;
  }
}

// Saves a setting. Tokens, keys and values may only go into `sessionStorage`.
export function saveSetting(name, value, storage = 'localStorage') {
  try {
    window[storage].setItem(BASE_PATH + name, value);
  } catch {
    // Storage is blocked or full, so the setting is not persisted.
  }
}

export let language = loadSetting('language') ?? (navigator.language.startsWith('zh') ? 'zh' : 'en');

// Sets the language for subsequent rendering.
export function setLanguage(code) {
  language = code;
  document.documentElement.lang = code;
}

// Registers texts under a common prefix: `addTexts('key.', { new: ['New key', '新建键'] })`.
export function addTexts(prefix, entries) {
  for (const key in entries) texts.set(prefix + key, entries[key]);
}

// Returns a text with `values` substituted verbatim; format numbers with `count` first.
export function t(key, values = {}) {
  const text = texts.get(key)?.[language === 'zh' ? 1 : 0] ?? key;
  return text.replace(PLACEHOLDER, (_, name, one, many) => {
    if (one === undefined) return values[name];
    return values[name] === 1 ? one : many;
  });
}

// Returns the text `error.CODE` if the current language has one, or else the server's message.
export const explain = ({ code, message }) =>
  (texts.has(`error.${code}`) && t(`error.${code}`)) || message.replace(/^./, (letter) => letter.toUpperCase());

addTexts('screen.', {
  cluster: ['Cluster', '集群'],
  keys: ['Keys', '键'],
  history: ['History', '历史'],
  live: ['Live', '实时'],
  leases: ['Leases', '租约'],
  users: ['Users', '用户'],
  backups: ['Backups', '备份'],
  load: ['Load', '负载'],
  missing: ['This page could not be shown. Reload it to try again.', '无法显示此页面，请刷新重试。'],
});
addTexts('node.', {
  here: ['Node {id}', '节点 {id}'],
  open: ['Open node {id}', '打开节点 {id}'],
  down: ['Node {node} is down. ', '节点 {node} 已停机。'],
  away: ['Showing data from node {id}.', '数据来自节点 {id}。'],
  this: ['This node', '此节点'],
  stale: ['{node} cannot reach a quorum. Showing its local data, which may be stale.', '{node}：未达到法定人数（quorum）。当前显示的是其本地数据，可能已过时。'],
  lost: ['Node {id} is not responding', '节点 {id} 无响应'],
});
addTexts('stale.', {
  title: ['Stale', '已过时'],
  notice: ['This page could not be refreshed, so its data may be stale.', '此页面未能刷新，数据可能已过时。'],
});
addTexts('write.', {
  on: ['Disable editing', '停用编辑'],
  off: ['Enable editing', '启用编辑'],
  never: ['Read-only', '只读'],
  how: ['To enable editing, start all nodes with --console full', '若要在此编辑，请以 --console full 启动所有节点'],
});
addTexts('scheme.', {
  auto: ['System theme', '跟随系统'],
  light: ['Light theme', '浅色'],
  dark: ['Dark theme', '深色'],
});
addTexts('tool.', {
  language: ['中文', 'English'],
  keys: ['Shortcuts', '快捷键'],
  docs: ['API explorer', '接口文档'],
  on: ['Use shortcuts', '启用快捷键'],
  skip: ['Skip to content', '跳到内容'],
});
addTexts('login.', {
  do: ['Log in', '登录'],
  leave: ['Log out {user}', '退出登录 {user}'],
  name: ['Username', '用户名'],
  password: ['Password', '密码'],
  hint: ['To use a token or the cluster secret, leave the username empty.', '使用令牌或集群密钥时，用户名请留空。'],
  secret: ['Cluster secret', '集群密钥'],
  needed: ['Log in to view this cluster.', '请登录以查看此集群。'],
  over: ['Your session has expired. Please log in again.', '会话已过期，请重新登录。'],
  outdated: ['Users or roles have changed, which ends every login with a JWT. Log in again to continue.', '用户或角色已变更，所有 JWT 登录均已失效。请重新登录以继续。'],
  unchecked: ['No node can check your login without a quorum. Wait, or enter your password to view local data.', '未达到法定人数，没有节点能校验您的登录。请等待，或输入密码以查看本地数据。'],
  valid: ['Logged out in this tab only. The cluster did not end the token, so it is still valid.', '仅在此标签页退出了登录。集群未能注销令牌，该令牌仍然有效。'],
  expires: ['Logged out in this tab only. A JWT cannot be ended, so it is still valid until {time}.', '仅在此标签页退出了登录。JWT 无法注销，在 {time} 之前仍然有效。'],
  guarded: ['This change requires the cluster secret.', '此变更需要集群密钥。'],
});
addTexts('dialog.', {
  pending: ['The change has been sent and cannot be canceled. Waiting for the result…', '变更已发出，无法取消。正在等待结果…'],
  ask: ['Leave this page?', '离开此页面？'],
  unsaved: ['Your unsaved changes will be discarded.', '未保存的修改将被丢弃。'],
  sent: ['Your change has been sent and may still be applied. If it fails, it is lost.', '变更已发出，仍可能生效。若失败，修改将丢失。'],
  leave: ['Discard and leave', '放弃并离开'],
});
addTexts('own.', {
  some: ['You can read only these keys:', '您只能读取以下键：'],
  none: ['You do not have permission to read any keys. Ask an administrator for a role.', '您无权读取任何键，请向管理员申请角色。'],
});
addTexts('', {
  cancel: ['Cancel', '取消'],
  close: ['Close', '关闭'],
  copy: ['Copy', '复制'],
  copied: ['Copied', '已复制'],
  uncopied: ['Could not copy to the clipboard', '无法复制到剪贴板'],
  save: ['Save', '保存'],
  delete: ['Delete', '删除'],
  search: ['Search', '搜索'],
  reload: ['Reload', '重新加载'],
  loading: ['Loading…', '加载中…'],
  all: ['All keys', '所有键'],
  more: ['Show more', '显示更多'],
  shown: ['Showing {n} of {all}.', '共 {all} 项，显示 {n} 项。'],
  key: ['Key', '键'],
  prefix: ['Key prefix', '键前缀'],
  nul: ['No command is available for a prefix that contains a NUL byte.', '前缀含 NUL 字节，无法给出命令。'],
  value: ['Value', '值'],
  name: ['Name', '名称'],
  lease: ['Lease', '租约'],
  revision: ['revision {revision}', '修订号 {revision}'],
  created: ['created', '创建'],
  changed: ['changed', '修改'],
  deleted: ['deleted', '删除'],
});
addTexts('author.', {
  by: ['by {author}', '作者：{author}'],
  operator: ['an operator', '运维人员'],
  lease_expiry: ['lease expiry', '租约过期'],
  unknown: ['an unknown author', '未知'],
});
addTexts('error.', {
  unreachable: ['No node is responding', '没有节点响应'],
  older: ['The node runs an older version that does not support this. Finish the upgrade.', '节点版本较旧，不支持此功能。请完成升级。'],
  read_only: ['Editing is disabled in this console', '此控制台未启用编辑'],
  lost: ['No response received. The change may have been applied; check before retrying.', '未收到响应，变更可能已生效，请确认后再重试'],
  unauthenticated: ['Authentication required', '需要身份认证'],
  wrong_password: ['Invalid username or password', '用户名或密码错误'],
  wrong_token: ['Invalid token or cluster secret', '令牌或集群密钥错误'],
  canceled: ['The request was canceled', '请求已取消'],
  unconfirmed: ['Invalid username or password (checked against local data, because there is no quorum)', '用户名或密码错误（未达到法定人数，仅依据本地数据校验）'],
  permission_denied: ['You do not have permission to do this', '该用户没有此权限'],
  compacted: ['', '该修订号已被压缩，无法再读取'],
  future_revision: ['', '该修订号晚于当前修订号'],
  unavailable: ['', '没有领导者或未达到法定人数'],
  overloaded: ['', '节点负载过高，请稍后重试'],
});
