// The texts of the console, as pairs of English and Chinese, so that neither can be forgotten. Screens add their own.

const texts = new Map();

// HOLE is a place in a text: `{name}`, or `{name|one|many}`, which chooses by a number.
const HOLE = /\{(\w+)(?:\|([^|}]*)\|([^}]*))?\}/g;

// kept reads what `keep` has kept; some browsers refuse both, and then there is nothing.
export function kept(name, where = 'localStorage') {
  try {
    return window[where].getItem(name);
  } catch {
    return null;
  }
}

// keep remembers a preference; no token, key or value, unless it is in `sessionStorage`.
export function keep(name, value, where = 'localStorage') {
  try {
    window[where].setItem(name, value);
  } catch {
    // It counts until the page is loaded again.
  }
}

export let language = kept('language') ?? (navigator.language.startsWith('zh') ? 'zh' : 'en');

// speak changes the language of all that is written from now on.
export function speak(chosen) {
  language = chosen;
  document.documentElement.lang = chosen;
}

// add takes in texts whose keys begin alike: `add('key.', { new: ['New key', '新建键'] })`.
export function add(start, more) {
  for (const key in more) texts.set(start + key, more[key]);
}

// t gives a text with `values` in its places, as they are: write numbers by `count` before.
export function t(key, values = {}) {
  const text = texts.get(key)?.[language === 'zh' ? 1 : 0] ?? key;
  return text.replace(HOLE, (_, name, one, many) =>
    one === undefined ? values[name] : values[name] === 1 ? one : many);
}

// explain gives the words for an error: those of `error.CODE` if this language has any, or else the node's own.
export const explain = ({ code, message }) => (texts.has(`error.${code}`) && t(`error.${code}`))
  || message.replace(/^./, (letter) => letter.toUpperCase());

// describeMismatch returns the values for the text `config.mismatch`, and the commands that fix the mismatch.
export function describeMismatch({ setting, values }) {
  const parts = values.map(({ value, nodes }) =>
    t('config.value', { value: value === 'unset' ? t('config.unset') : value, n: nodes.length, ids: nodes.join(', ') }));
  return [{ id: setting, setting, values: parts.join('; ') }, 'editor /etc/kvorum/kvorum.toml\nsystemctl restart kvorum'];
}

add('place.', {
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
add('node.', {
  here: ['Node {id}', '节点 {id}'],
  open: ['Open node {id}', '打开节点 {id}'],
  down: ['Node {node} is down. ', '节点 {node} 已停机。'],
  away: ['Showing data from node {id}.', '数据来自节点 {id}。'],
  this: ['This node', '此节点'],
  stale: ['{node} cannot reach a majority. You are seeing its own copy of the data, which may be out of date.', '{node}：无法联系多数节点。当前显示的是它自己的数据副本，可能已过时。'],
  lost: ['Node {id} is not responding', '节点 {id} 无响应'],
});
add('write.', {
  on: ['Writing is on', '写入已开启'],
  off: ['Writing is off', '写入已关闭'],
  never: ['Read-only', '只读'],
  how: ['To write here, start all nodes with --console full', '若要在此写入，请以 --console full 启动所有节点'],
});
add('scheme.', {
  auto: ['System colours', '跟随系统'],
  light: ['Light colours', '浅色'],
  dark: ['Dark colours', '深色'],
});
add('tool.', {
  language: ['中文', 'English'],
  keys: ['Shortcuts', '快捷键'],
  on: ['Use shortcuts', '启用快捷键'],
  skip: ['Skip to content', '跳到内容'],
});
add('login.', {
  do: ['Log in', '登录'],
  leave: ['Log out {user}', '退出登录 {user}'],
  name: ['User name', '用户名'],
  password: ['Password', '密码'],
  hint: ['For a token or the cluster secret, leave the user name empty.', '使用令牌或集群密钥时，用户名请留空。'],
  secret: ['Cluster secret', '集群密钥'],
  needed: ['Log in to see this cluster.', '请登录以查看此集群。'],
  over: ['Your session has ended. Please log in again.', '会话已结束，请重新登录。'],
  guarded: ['This change needs the cluster secret.', '此变更需要集群密钥。'],
});
add('own.', {
  some: ['You may read only these keys:', '您只能读取以下键：'],
  none: ['You may not read any keys. Ask an administrator for a role.', '您无权读取任何键，请向管理员申请角色。'],
});
add('', {
  cancel: ['Cancel', '取消'],
  close: ['Close', '关闭'],
  copy: ['Copy', '复制'],
  copied: ['Copied', '已复制'],
  uncopied: ['The browser refuses to copy', '浏览器拒绝复制'],
  save: ['Save', '保存'],
  delete: ['Delete', '删除'],
  search: ['Search', '搜索'],
  reload: ['Reload', '重新加载'],
  loading: ['Loading…', '加载中…'],
  all: ['All keys', '所有键'],
  more: ['Show more', '显示更多'],
  key: ['Key', '键'],
  prefix: ['Key prefix', '键前缀'],
  nul: ['There is no command for a prefix with a NUL byte.', '前缀含 NUL 字节，无法给出命令。'],
  value: ['Value', '值'],
  name: ['Name', '名称'],
  lease: ['Lease', '租约'],
  revision: ['revision {revision}', '修订号 {revision}'],
  created: ['created', '创建'],
  changed: ['changed', '修改'],
  deleted: ['deleted', '删除'],
});
add('config.', {
  mismatch: ['{setting} differs between nodes: {values}. Set the same value on all nodes, and restart the changed nodes one at a time.', '各节点的 {setting} 不一致：{values}。请在所有节点上设置相同的值，并逐个重启修改过的节点。'],
  value: ['{value} on {n|node|nodes} {ids}', '节点 {ids} 为 {value}'],
  unset: ['unset', '未设置'],
});
add('archive.', {
  stopped: ['Continuous backup has stopped: {reason}', '持续备份已停止：{reason}'],
  fault: ['Backup fault on node {id}: {reason}', '节点 {id} 的备份故障：{reason}'],
  late: ['The archive is {span} behind. Newer writes would be lost with the cluster.', '归档落后 {span}。若集群丢失，其后的写入也会丢失。'],
  unproven: ['The last test restore failed or is over two days old. Make backups yourself until one succeeds.', '上次恢复测试失败或已超过两天。测试成功之前，请自行备份。'],
});
add('error.', {
  unreachable: ['No node is responding', '没有节点响应'],
  older: ['The node runs an older release that cannot do this. Finish the upgrade.', '节点版本较旧，不支持此功能。请完成升级。'],
  read_only: ['Writing is off', '写入已关闭'],
  lost: ['No answer came, and the change may have been made: check first', '未收到响应，变更可能已生效，请先确认'],
  unauthenticated: ['Log in first', '请先登录'],
  wrong_password: ['Wrong user name or password', '用户名或密码错误'],
  unconfirmed: ['Wrong user name or password, as far as this node can tell without a majority', '用户名或密码错误（此节点无法联系多数节点，仅依据自己的数据判断）'],
  permission_denied: ['You do not have permission to do this', '该用户没有此权限'],
  unavailable: ['', '没有领导者或多数节点'],
  overloaded: ['', '节点负载过高，请稍后重试'],
});
