// Shows the server's advice, in the user's language. The console finds no problems itself.

import { nameOf, session } from './api.js';
import { translateComments } from './comments.js';
import { TARGET, code, count, h, icon, shellQuote, size } from './dom.js';
import { addTexts, t } from './i18n.js';

/**
 * @typedef {{ code: string, severity: string, node_id: number | null, message: string, steps: string[] }} Advice
 * @typedef {{ not_ready_reason?: string, cert_expires_in_days?: number } & Record<string, unknown>} Status
 * @typedef {{ id: number, name?: string, client_addr: string, lag: number | null, status: Status | null }} Member
 * @typedef {{ leader_id?: number | null, members: Member[] }} Cluster
 * @typedef {{ level: string, key: string, values: Record<string, unknown>, steps: string[] }} Issue
 */

const REPORTED = ['Node {id} reports: {reason}', '节点 {id} 报告：{reason}'];
const INSECURE = 'Security warning: {message}';
// The keys include the codes of the server's advice.
const ISSUES = {
  more: ['If that does not help', '如果仍未解决'],
  other: ['Problem: {message}', '问题：{message}'],
  no_leader: ['The voters are running, but have no leader.', '投票节点正在运行，但没有领导者。'],
  too_few_can_vote: ['Too few of the running voters can vote.', '运行中的投票节点里，可投票的不足。'],
  disk_stalled: ['The disk of node {id} has stalled.', '节点 {id} 的磁盘已无响应。'],
  peer_port_blocked: ['Node {id} is running, but its peer port is unreachable.', '节点 {id} 正在运行，但其对等端口无法访问。'],
  no_quorum: ['Start the other nodes with their existing data directories. No data will be lost.', '请用原数据目录启动其余节点，数据不会丢失。'],
  not_ready: REPORTED,
  corruption: REPORTED,
  cannot_vote: ['Node {id} cannot vote yet: {reason}', '节点 {id} 暂时不能投票：{reason}'],
  awaiting_promotion: ['Node {id} was added as a voter, but does not vote yet. Stop no other member.', '节点 {id} 已作为投票节点添加，但尚未获得投票权。请勿停止其他成员。'],
  unreachable: ['Node {name} at {addr} is not responding. Start it.', '位于 {addr} 的节点 {name} 无响应，请启动它。'],
  lagging: ['Node {id} is {lag} entries behind. If this persists, check its disk and network.', '节点 {id} 落后 {lag} 个条目。若持续，请检查磁盘和网络。'],
  preferred_leader: ['Leader priority: {message}', '首选节点未担任领导者：{message}'],
  alarm_nospace: ['Node {id} is out of space. Remove other files from its disk, or delete keys and then compact to the revision that the delete prints.', '节点 {id} 空间不足。请清理其磁盘上的其他文件，或删除键后压缩到该命令输出的修订号。'],
  alarm_corrupt: ['The CORRUPT alarm on node {id} blocks all reads and writes. Disarm it once the data is repaired.', '节点 {id} 的 CORRUPT 告警已阻止所有读写。数据修复后请解除告警。'],
  low_disk: ['Low disk space: {message}', '节点 {id} 磁盘空间不足，仅剩 {free}。空间耗尽前请清理，否则写入会被拒绝或节点会退出。'],
  upgrade_not_finalized: ['An upgrade is not finalized, so the nodes can still be rolled back. Finalizing it enables the new features and prevents a rollback.', '升级尚未最终确认，节点仍可回滚。确认后将启用新功能，且无法再回滚。'],
  peer_auth_disabled: [INSECURE, '安全警告：节点 {insecure} 接受未经认证的对等节点，网络上的任何人都能冒充成员。请为所有节点配置集群密钥并一起重启；若已配置，请停止接受未经认证的对等节点。'],
  tls_disabled: [INSECURE, '安全警告：节点 {insecure} 允许以明文传输客户端数据和密码。请为所有节点配置证书（--cert-file 和 --key-file）并一起重启；若已配置，请在所有客户端改用 TLS 后停用明文。'],
  auth_disabled: [INSECURE, '安全警告：节点 {insecure} 未启用身份认证，能访问节点的任何人都可以读写所有键。'],
  config_mismatch: ['{message}', '各节点的配置不一致：{message}'],
  archiving_failed: ['{sentence}', '领导者无法维护归档：{message}'],
  backup_stopped: ['{sentence}', '持续备份已停止：{message}'],
  backup_damaged: ['{sentence}', '归档已损坏：{message}'],
  backup_needs_attention: ['{sentence}', '节点 {id} 备份出错：{message}'],
  backup_late: ['{sentence}', '归档延迟，此后的写入将无法恢复：{message}'],
  backup_unverified: ['{sentence}', '归档未通过恢复测试，请手动备份：{message}'],
  backup_empty: ['Nothing can be restored from the archive yet.', '归档中尚无可恢复的数据。'],
  backup_unknown: ['The state of backups, settings and security is unknown: this node runs another release, and gives no verdict. Finish the upgrade.', '备份、配置和安全状态未知：此节点运行的是其他版本，未给出结论。请完成升级。'],
  certificate_expiry: ['The certificate of node {id} expires in {days} {days|day|days}. Replace it; no restart is needed.', '节点 {id} 的证书将在 {days} 天后过期。请替换，无需重启。'],
};
addTexts('issue.', ISSUES);

/** @type {Record<string, string>} */
const LEVELS = { critical: 'down', error: 'bad', warning: 'warn' };
const VERDICTS = ['healthy', 'pending', 'failing', 'disabled'];
/** @type {Advice} */
const NO_VERDICT = { code: 'backup_unknown', severity: 'warning', node_id: null, message: '', steps: [] };

/**
 * Returns the options that direct a command to a node that still responds.
 * @param {Member[]} members
 */
function survivorOptions(members) {
  const addr = members.find(({ status }) => status)?.client_addr ?? 'HOST:PORT';
  return `${session.cluster.name ? `${TARGET} ` : ''}--endpoints ${shellQuote(nameOf(addr))}`;
}

/**
 * @param {Advice} advice
 * @param {Member[]} members
 * @returns {Issue}
 */
function issueOf({ code: kind, severity, node_id: id, message, steps }, members) {
  const member = members.find((one) => one.id === id);
  const status = member?.status ?? {};
  const hasWarning = (one) => one.status?.security_warnings?.some((warning) => warning.code === kind);
  const values = {
    id,
    message,
    sentence: message.charAt(0).toUpperCase() + message.slice(1),
    name: member?.name ? `${id} (${member.name})` : id,
    addr: member?.client_addr,
    reason: status[kind] ?? status.not_ready_reason,
    insecure: members.filter(hasWarning).map((one) => one.id).join('、'),
    free: size(Math.min(status.disk_free_bytes ?? 0, ...(status.low_disks ?? []).map((disk) => disk.free_bytes))),
    lag: count(member?.lag ?? 0),
    days: Math.max(0, status.cert_expires_in_days ?? 0),
  };

  const commands = steps.map(translateComments).map((step) =>
    step.replaceAll(/\{cluster\}|\{target\}/g, () => TARGET).replaceAll('{node}', () => survivorOptions(members)),
  );
  return {
    level: LEVELS[severity] ?? 'warn',
    key: Object.hasOwn(ISSUES, kind) ? kind : 'other',
    values,
    steps: commands.length ? commands : [`kvorum status ${TARGET}`],
  };
}

/**
 * Lists a node's advice, most severe first. Each issue has `steps`: commands, of which the first usually suffices.
 * @param {string} backupHealth the node's verdict on the archive, which an earlier release lacks
 * @param {Advice[]} advice
 * @param {Cluster} cluster
 * @returns {Issue[]}
 */
export function issuesOf(backupHealth, advice = [], { leader_id: leader, members } = { members: [] }) {
  // Without a leader, the advice on the quorum covers these.
  const shown = advice.filter(({ code: kind }) => leader !== null || !['unreachable', 'not_ready'].includes(kind));
  if (!VERDICTS.includes(backupHealth)) shown.push(NO_VERDICT);

  const issues = shown.map((one) => issueOf(one, members));
  return ['down', 'bad', 'warn'].flatMap((level) => issues.filter((one) => one.level === level));
}

/** @param {Issue} issue */
export const issueItem = ({ level, key, values, steps: [first, ...others] }) =>
  h(
    'li',
    { key: `${level} ${key} ${values.id ?? values.message}`, class: level },
    icon(level === 'warn' ? 'warn' : 'bad'),
    h(
      'div',
      h('p', t(`issue.${key}`, values)),
      code(first),
      others.length > 0 && h('details', h('summary', t('issue.more')), others.map(code)),
    ),
  );
