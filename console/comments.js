// Translates the comments in the commands that the server advises. A comment that is not listed stays in English.

import { language } from './i18n.js';

const CHINESE = new Map([
  ['what takes the space', '查看空间占用'],
  ['keys that you no longer need', '不再需要的键'],
  ['the revision printed by the delete', '删除命令输出的修订号'],
  ['compaction discards the history before that revision, so this deletion cannot be undone', '压缩会丢弃该修订号之前的历史，因此这次删除无法撤销'],
  ['on its machine; remove the files of other programs, or enlarge the disk', '在其机器上运行；删除其他程序的文件，或扩容磁盘'],
  ['only if they are permanently lost, save the remaining data:', '仅当它们永久丢失时，先保存剩余数据：'],
  ['only if they are permanently lost:', '仅当它们永久丢失时：'],
  ["then, on that node's machine (this is a dry run):", '然后在该节点的机器上运行（仅为试运行）：'],
  ['or wherever its data is', '或其实际的数据目录'],
  ['then stop that node, or `kvorum local` (this is a dry run):', '然后停止该节点或 `kvorum local`（仅为试运行）：'],
  ["that node's data directory", '该节点的数据目录'],
  ['stop all nodes first; this is a dry run', '先停止所有节点；仅为试运行'],
  ['restart `kvorum local`, which issues new certificates at each start', '重启 `kvorum local`，它每次启动都会签发新证书'],
  ['it is promoted once it is running and has caught up; if a voter is down, start or remove that one', '它运行并追上进度后即被提升；若有投票节点停机，请启动或移除该节点'],
  ['once the data is repaired; not after a migration', '数据修复后再运行；迁移之后不要运行'],
  ['cannot be undone', '无法撤销'],
  ["again in a few seconds; if this persists, check the nodes' network", '几秒后再运行；若持续，请检查节点的网络'],
  ['again shortly; if this persists, check its network and its log', '稍后再运行；若持续，请检查其网络和日志'],
  ['to start a node again, run the command that `kvorum local` printed', '要重新启动节点，请运行 `kvorum local` 输出的命令'],
  ['on its machine, or however you start it', '在其机器上运行，或用您平时的启动方式'],
  ['on their machines, or however you start it', '在它们的机器上运行，或用您平时的启动方式'],
  ['on the other machines, or however you start it', '在其余机器上运行，或用您平时的启动方式'],
  ['on its machine; if the disk does not recover, replace the node', '在其机器上运行；若磁盘未恢复，请替换节点'],
  ["from there; check firewalls, and that this address is the node's", '在连不上它的节点上运行；检查防火墙及地址是否正确'],
  ['then copy its directory and start it, as setup prints', '然后按 setup 的输出复制其目录并启动'],
  ['if its lag does not shrink, check its disk and its network', '若落后量不减少，请检查其磁盘和网络'],
  ['on its machine; no restart is needed', '在其机器上运行；无需重启'],
  ['until this is fixed', '在问题解决之前手动备份'],
  ["see the leader's log for details; `kvorum status` shows which node that is", '详情见领导者的日志；`kvorum status` 会显示哪个节点是领导者'],
  ['the leader takes a new base backup, at most once an hour; find out what changed the archive', '领导者会重新做基础备份，每小时至多一次；请查明是什么改动了归档'],
  ['a new archive is restorable once its first base backup is complete', '新归档在首次基础备份完成后即可恢复'],
]);

// Comments that contain a value.
/** @type {[RegExp, string][]} */
const PATTERNS = [
  [/^if it is permanently lost, start a new node .* (--id \d+)\):$/, '若它永久丢失，请启动新节点（不用 `kvorum setup` 时：空目录，加 $1）：'],
  [/^or (`kvorum cert .*`), or your own CA$/, '或 $1，或使用您自己的 CA'],
  [/^only if they are permanently lost, see (".*") in (\S+)$/, '仅当它们永久丢失时，参见 $2 中的 $1'],
];

/** @param {string} comment */
const translate = (comment) =>
  CHINESE.get(comment) ?? PATTERNS.reduce((text, [pattern, chinese]) => text.replace(pattern, chinese), comment);

/** @param {string} commands */
export const translateComments = (commands) =>
  language === 'zh' ? commands.replace(/(?<=(?:^| )# ).*/gm, translate) : commands;
