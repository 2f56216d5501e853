// Cluster screen: health, nodes and charts. Each problem comes with the command from docs/how-to/disaster-recovery.md.

import { get, liveOrigins, nameOf, poll, quorumOf, session } from '../api.js';
import { lineChart } from '../chart.js';
import {
  TARGET, badge, button, code, count, duration, h, header, icon, latency, panel, s, shellQuote, size, table, time,
  update,
} from '../dom.js';
import { addTexts, describeMismatch, explain, t } from '../i18n.js';

const POLL_INTERVAL = 3_000;
// The minimum time range of the charts.
const MIN_CHART_MS = 60_000;
// The number of recent gaps listed as text.
const MAX_LISTED_GAPS = 5;

addTexts('head.', {
  ok: ['The cluster is healthy', '集群运行正常'],
  warn: ['The cluster is available, with {n} {n|warning|warnings}', '集群可用，有 {n} 项警告'],
  bad: ['The cluster is available, but needs attention', '集群可用，但需要处理'],
  down: ['The cluster is unavailable', '集群不可用'],
  none: ['This node is not in a cluster yet', '此节点尚未加入集群'],
});
addTexts('lead.', {
  now: ['Node {id} is the leader.', '节点 {id} 是领导者。'],
  none: ['There is no leader.', '没有领导者。'],
  few: ['No quorum: {up} of {all} voters {up|is|are} up, {need} are required.', '未达到法定人数（quorum）：{all} 个投票节点中 {up} 个在线，需要 {need} 个。'],
  lost: ['As of {time}', '以下为 {time} 时的状态'],
  votes: [' {up} of {all} {all|voter|voters} {up|is|are} up.', '{all} 个投票节点中 {up} 个在线。'],
  spare: [' {n} can fail without an outage.', '还可承受 {n} 个节点故障。'],
  last: ['If one more node fails, the cluster loses quorum.', '再有一个节点故障，集群将失去法定人数。'],
  each: [' All are required for quorum.', '所有节点缺一不可。'],
});
addTexts('chart.', {
  title: ['The last hour', '过去一小时'],
  soon: ['Metrics will appear in a few seconds.', '指标将在几秒内显示。'],
  missing: ['No metrics from {n|node|nodes} {ids}', '缺少节点 {ids} 的指标'],
  unready: ['No node was ready', '没有节点就绪'],
  brief: ['No node was ready at one check (possibly a leader election)', '某次检查时没有节点就绪（可能正在选举领导者）'],
  some: ['{n|Node|Nodes} {ids} {n|was|were} not ready', '节点 {ids} 未就绪'],
  slowest: ['slowest node', '最慢的节点'],
  writes: ['Writes per second', '每秒写入'],
  write: ['Write latency', '写入延迟'],
  reads: ['Reads per second', '每秒读取'],
  log_sync: ['Raft log fsync latency', 'Raft 日志 fsync 延迟'],
  all: ['all nodes', '所有节点'],
});
addTexts('node.', {
  all: ['Nodes', '节点'],
  id: ['Node', '节点'],
  state: ['State', '状态'],
  lag: ['Lag', '落后条目'],
  disk: ['Disk', '磁盘'],
  memory: ['Memory', '内存'],
  data: ['Data', '数据'],
  hash: ['Hash', '哈希'],
  version: ['Version', '版本'],
  up: ['up for {span}', '已运行 {span}'],
  priority: ['leader priority {priority}', '领导者优先级 {priority}'],
  behind: ['{span} behind', '落后 {span}'],
  free: ['{size} free', '剩余 {size}'],
  certificate: ['certificate: {days} {days|day|days}', '证书：{days} 天'],
});
addTexts('state.', {
  leads: ['leader', '领导者'],
  follows: ['follower', '跟随者'],
  learns: ['learner', '学习者'],
  voter: ['voter', '投票节点'],
  standby: ['standby', '备用节点'],
  unready: ['not ready', '未就绪'],
  down: ['down', '已停机'],
  unknown: ['unknown', '未知'],
});
const REPORTED = ['Node {id} reports: {reason}', '节点 {id} 报告：{reason}'];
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
  low_disk: ['Low disk space: {message}', '节点 {id} 磁盘空间不足：{message}'],
  upgrade_not_finalized: ['An upgrade is not finalized, so the nodes can still be rolled back. Finalizing it enables the new features and prevents a rollback.', '升级尚未最终确认，节点仍可回滚。确认后将启用新功能，且无法再回滚。'],
  insecure: ['Security warning on {n|node|nodes} {ids}: {reason}', '节点 {ids} 存在安全警告：{reason}'],
  certificate_expiry: ['The certificate of node {id} expires in {days} {days|day|days}. Replace it; no restart is needed.', '节点 {id} 的证书将在 {days} 天后过期。请替换，无需重启。'],
};
addTexts('issue.', ISSUES);

const STATUS = `kvorum status ${TARGET}`;
const BACKUP_STATUS = `kvorum backup status ${TARGET}`;
const LEVELS = { critical: 'down', error: 'bad', warning: 'warn' };

// Quotes text from a node as one shell word.
const quote = (text) => shellQuote(nameOf(text));

// Returns a metric's value from the text of `/metrics`, or null if it is absent.
function parseMetric(text, name) {
  const [, value] = new RegExp(`^${name} (\\S+)$`, 'm').exec(text) ?? [];
  return value === undefined ? null : Number(value);
}

// Returns the options that direct a command to a node that still responds.
function survivorOptions(members) {
  const survivor = members.find(({ status }) => status);
  return `${session.cluster.name ? `${TARGET} ` : ''}--endpoints ${quote(survivor.client_addr)}`;
}

function reportAdvice(report, { leader_id: leader, members, advice }) {
  const survivor = () => survivorOptions(members);
  for (const { code: kind, severity, node_id: id, message, steps } of advice) {
    // Without a leader, the advice on the quorum covers these.
    if (leader === null && ['unreachable', 'not_ready'].includes(kind)) continue;

    const member = members.find((one) => one.id === id);
    const status = member?.status ?? {};
    const values = {
      id,
      message,
      name: member?.name ? `${id} (${member.name})` : id,
      addr: member?.client_addr,
      reason: status[kind] ?? status.not_ready_reason,
      lag: count(member?.lag ?? 0),
      days: Math.max(0, status.cert_expires_in_days),
    };

    const commands = steps.map((step) => step.replaceAll('{cluster}', TARGET).replaceAll('{node}', survivor));
    const key = Object.hasOwn(ISSUES, kind) ? kind : 'other';
    report(LEVELS[severity] ?? 'warn', key, values, ...(commands.length ? commands : [STATUS]));
  }
}

// Reports each security warning once, with all the nodes that have it.
function reportSecurityWarnings(report, members) {
  const warnings = members.flatMap(({ id, status }) =>
    (status?.security_warnings ?? []).map((one) => ({ id, ...one })),
  );
  for (const [identity, { message, command }] of new Map(warnings.map((one) => [one.message + one.command, one]))) {
    const ids = warnings.filter((one) => one.message + one.command === identity).map(({ id }) => id);
    report(
      'warn',
      'insecure',
      { id: identity, ids: ids.join(', '), n: ids.length, reason: message },
      command.replace(/^kvorum auth enable/, `$& ${TARGET}`),
    );
  }
}

// Reports an archive that is over five minutes behind, and a test restore that failed or is over two days old.
function reportBackupMetrics(report, texts, now) {
  const backupMetric = (name) =>
    texts.map((text) => parseMetric(text, `kvorum_backup_${name}`)).filter((value) => value !== null);

  const late = Math.min(...backupMetric('lag_seconds'));
  if (late > 300 && late < Infinity) report('warn', 'archive.late', { span: duration(late) }, BACKUP_STATUS);

  const checked = Math.max(...backupMetric('last_test_restore_timestamp_seconds'));
  const isOld = checked > 0 && now / 1_000 - checked > 172_800;
  const hasFailed = Math.max(...backupMetric('last_test_restore_failed')) > 0;
  if (isOld || hasFailed) report('warn', 'archive.unverified', {}, BACKUP_STATUS);
}

// Lists the server's advice and the other problems in `/v1/members` and `/metrics`, most severe first. Each has
// `steps`: commands, of which the first usually suffices.
function findIssues(cluster, texts, now) {
  const issues = [];
  const report = (level, key, values, ...steps) => issues.push({ level, key, values, steps });

  reportAdvice(report, cluster);
  reportSecurityWarnings(report, cluster.members);
  if (cluster.backup_stopped) report('bad', 'archive.stopped', { reason: cluster.backup_stopped }, BACKUP_STATUS);
  for (const mismatch of cluster.mismatches) report('warn', 'config.mismatch', ...describeMismatch(mismatch));
  for (const { node_id: id, message: reason } of cluster.backup_errors) {
    report('warn', 'archive.error', { id, reason }, BACKUP_STATUS);
  }
  reportBackupMetrics(report, texts, now);

  return ['down', 'bad', 'warn'].flatMap((level) => issues.filter((one) => one.level === level));
}

const issueItem = ({ level, key, values, steps: [first, ...others] }) =>
  h(
    'li',
    { key: level + key + values.id, class: level },
    icon(level === 'warn' ? 'warn' : 'bad'),
    h(
      'div',
      h('p', t(key.includes('.') ? key : `issue.${key}`, values)),
      code(first),
      others.length > 0 && h('details', h('summary', t('issue.more')), others.map(code)),
    ),
  );

const ICONS = { leads: 'lead', follows: 'ok', learns: 'quiet', unready: 'warn', down: 'bad', unknown: 'quiet' };

function stateOf({ id, role, leader, status }, isLost) {
  if (isLost) return id === session.node ? 'down' : 'unknown';
  if (!status) return 'down';
  if (leader) return 'leads';
  if (!status.ready) return 'unready';
  return role === 'voter' ? 'follows' : 'learns';
}

// Draws the nodes in a ring.
function topology(members, isLost) {
  const radius = members.length > 1 ? 56 : 0;
  const nodes = members.map((member, at) => {
    const angle = (at / members.length - 0.25) * 2 * Math.PI;
    const position = [Math.cos(angle), Math.sin(angle)].map((part) => (radius * part).toFixed(1)).join(' ');
    return { id: member.id, state: stateOf(member, isLost), position };
  });

  // A line joins the leader to each node that is up.
  const leader = nodes.find(({ state }) => state === 'leads');
  const lines = nodes.map(
    ({ id, state, position }) =>
      leader && state !== 'down' && s('path', { key: `to ${id}`, class: state, d: `M${leader.position}L${position}` }),
  );
  const circles = nodes.map(({ id, state, position }) =>
    s(
      'g',
      { key: id, class: state, transform: `translate(${position})` },
      s('circle', { r: members.length > 6 ? 13 : 18 }),
      s('text', { dy: '.35em' }, id),
    ),
  );
  return s('svg.emblem', { viewBox: '-80 -80 160 160', 'aria-hidden': true }, lines, circles);
}

const COLUMNS = {
  id: 'name',
  state: '',
  lag: 'number',
  disk: '',
  memory: 'number',
  data: 'number',
  hash: '',
  version: '',
};

const below = (label) => h('small', label);

// Names a member's role. A non-voter is a standby, unless it awaits promotion.
function roleOf({ id, role }, issues) {
  if (role === 'voter') return t('state.voter');
  const isJoining = issues.some(({ key, values }) => key === 'awaiting_promotion' && values.id === id);
  return t(isJoining ? 'state.learns' : 'state.standby');
}

// Renders a member's state, its role unless the state implies it, and a note.
function stateCell(state, role, note) {
  const title = state === 'learns' ? role : t(`state.${state}`);
  const impliesRole = ['leads', 'follows', 'learns'].includes(state);
  return [badge(ICONS[state], title), !impliesRole && below(role), below(note)];
}

function cellsOf(member, addr, isLost, showsPriority, issues) {
  const { id, name, role, lag, status, error, leader_priority: priority } = member;
  const state = stateOf(member, isLost);
  const roleName = roleOf(member, issues);
  const node = [
    h('strong', id, name && ` · ${name}`),
    below(addr),
    showsPriority && priority != null && below(t('node.priority', { priority })),
  ];
  if (state === 'down' || !status) return [node, stateCell(state, roleName, error), ...Array(6).fill('–')];

  const { disk_free_bytes: free, disk_total_bytes: total, cert_expires_in_days: days, state_hash: hash } = status;
  const note = state === 'unready' ? status.not_ready_reason : t('node.up', { span: duration(status.uptime_seconds) });
  const showsDelay = role === 'learner' && status.lag_seconds != null;
  const diskMeter = h('span.meter', { style: { '--part': `${100 - (100 * free) / total}%` } });
  return [
    node,
    stateCell(state, roleName, note),
    [lag == null ? '–' : count(lag), showsDelay && below(t('node.behind', { span: duration(status.lag_seconds) }))],
    [diskMeter, below(t('node.free', { size: size(free) }))],
    size(status.resident_bytes),
    size(status.data_bytes),
    [hash ? h('code', { title: hash }, hash.slice(0, 8)) : '–', below(t('revision', status))],
    [status.version, days != null && below(t('node.certificate', { days }))],
  ];
}

const CHARTS = { writes: count, write: latency, reads: count, log_sync: latency };

// Returns the values of chart `name` at one step of the history. Latencies are converted to seconds.
function valuesAt(step, name) {
  if (CHARTS[name] !== latency) return [step[name]];
  return step[`${name}_us`]?.map((micros) => micros / 1e6) ?? [];
}

// Finds the periods in which members had no metrics or none was ready: `{ level, label, from, to }`. A new node, or one
// that keeps no metrics history, does not count as missing.
export function gapsOf({ steps, step_ms: length }, members) {
  const gaps = [];
  const byTime = new Map(steps.map((step) => [step.time_ms, step]));
  const firstSeen = members.map(
    ({ id, status }) => steps.find(({ nodes }) => nodes.includes(id))?.time_ms ?? (status ? Infinity : 0),
  );
  const named = (key, ids) => ids.length && t(key, { n: ids.length, ids: ids.join(', ') });

  for (let to = steps[0].time_ms; to <= steps.at(-1).time_ms; to += length) {
    const { nodes = [], ready } = byTime.get(to) ?? {};
    const ids = members.map(({ id }) => id).filter((id, at) => firstSeen[at] < to && !nodes.includes(id));

    // The cluster counts as down only if a quorum reported, because a node without metrics may have been ready.
    const { up, need } = quorumOf(members.map(({ id, role }) => ({ role, status: nodes.includes(id) })));
    const isDown = ready?.length === 0 && up >= need;
    const isSustained = isDown && [to - length, to + length].some((near) => byTime.get(near)?.ready.length === 0);

    let readiness = '';
    if (isDown) readiness = t(isSustained ? 'chart.unready' : 'chart.brief');
    else if (!ready?.length) readiness = named('chart.some', nodes);
    const label = [readiness, named('chart.missing', ids)].filter(Boolean).join(' · ');

    // Consecutive steps with the same label form one gap.
    const last = gaps.at(-1);
    if (last?.label === label && last.to === to - length) last.to = to;
    else if (label) gaps.push({ level: isSustained ? 'bad' : 'warn', label, from: to - length, to });
  }
  return gaps;
}

async function fetchMembers(signal) {
  const fetchOne = () => get('/v1/members', { signal, timeout: 6_000 });
  const first = await fetchOne();
  // A partitioned node's view is unreliable. Requesting `/ready` fails over to a ready node, if there is one.
  return first.data?.leader_id === null && (await get('/ready', { signal })).ok ? fetchOne() : first;
}

async function fetchMetrics(signal) {
  const options = { signal, as: 'text', headers: { Accept: 'text/plain' }, timeout: 4_000 };
  const fetchOne = async (at) => (await get('/metrics', { ...options, at })).data;
  return (await Promise.all(liveOrigins().map(fetchOne))).filter(Boolean);
}

export function show(route, { root, title, signal }) {
  const linked = [];
  const charts = Object.entries(CHARTS).map(([name, format]) =>
    lineChart({
      title: t(`chart.${name}`),
      format,
      linked,
      ...(format === latency && { names: ['p50', 'p99'], minTop: 0.002 }),
    }),
  );

  const top = h('div.state', { role: 'status' }, header(t('screen.cluster')));
  const issueList = h('ul.issues');
  const list = h('div');
  const gapList = h('ul.gaps');
  const hour = panel(t('chart.title'), gapList, h('div.charts', charts.map(({ node }) => node)));
  root.append(top, issueList, list);

  let members = [];
  let updatedAt = 0;

  function drawHour(history) {
    const { steps, step_ms: step } = history;
    if (!hour.isConnected) root.append(hour);
    hour.lastChild.hidden = !steps.length;
    if (!steps.length) return update(gapList, h('li', t('chart.soon')));

    const gaps = gapsOf(history, members);
    const from = steps[0].time_ms;
    const to = Math.max(from + MIN_CHART_MS, steps.at(-1).time_ms);
    for (const [at, [name, format]] of Object.entries(CHARTS).entries()) {
      const points = steps.map((one) => ({ time: one.time_ms, values: valuesAt(one, name) }));
      const note = t(format === latency ? 'chart.slowest' : 'chart.all');
      charts[at].draw(points, { from, to, step, gaps, note });
    }

    return update(
      gapList,
      gaps
        .slice(-MAX_LISTED_GAPS)
        .map((gap) => h('li', badge(gap.level, gap.label, ' ', h('small', `${time(gap.from)} – ${time(gap.to)}`)))),
    );
  }

  function subtitle(id) {
    const quorum = quorumOf(members);
    if (id === null) return t(quorum.up < quorum.need ? 'lead.few' : 'lead.none', quorum);

    const summary = t('lead.now', { id }) + t('lead.votes', quorum);
    if (quorum.up > quorum.need) return summary + t('lead.spare', { n: quorum.up - quorum.need });
    if (quorum.up < quorum.all) return [summary, h('strong.error', ' ', t('lead.last'))];
    return [summary, quorum.all > 1 && t('lead.each')];
  }

  function draw(label, lead, issues, isLost) {
    title(label);
    top.classList.toggle('alarm', isLost || ['down', 'bad'].includes(issues[0]?.level));
    update(top, header(label, lead), topology(members, isLost));
    update(issueList, issues.map(issueItem));

    const columns = Object.entries(COLUMNS).map(([name, kind]) => [t(`node.${name}`), kind]);
    const showsPriority = new Set(members.flatMap((member) => member.leader_priority ?? [])).size > 1;
    const rows = members.map((member) => ({
      key: member.id,
      cells: cellsOf(member, member.client_addr, isLost, showsPriority, issues),
    }));
    update(list, panel(t('node.all'), table(t('node.all'), columns, rows)));
  }

  poll(POLL_INTERVAL, signal, async () => {
    const [{ ok, data, error }, texts, history] = await Promise.all([
      fetchMembers(signal),
      fetchMetrics(signal),
      get('/v1/metrics/history', { signal, quiet: true, timeout: 6_000 }),
    ]);
    if (signal.aborted) return;

    // If no node responds, keep showing the members as they were last seen.
    if (!ok && members.length && error.code === 'unreachable') {
      const label = t(session.canFailOver ? 'error.unreachable' : 'node.lost', { id: session.node });
      draw(label, t('lead.lost', { time: time(updatedAt) }), [], true);
      return;
    }
    if (!ok) {
      const login = session.declined && button(t('login.do'), { onclick: () => session.promptLogin(error) });
      update(top, header(t('screen.cluster'), explain(error), login));
      return;
    }
    if (!data.members.length) {
      update(top, header(t('head.none')), code(`kvorum init 1=HOST:PORT 2=HOST:PORT 3=HOST:PORT ${TARGET}`));
      return;
    }

    members = data.members;
    updatedAt = Date.now();
    if (history.ok) drawHour(history.data);
    const issues = findIssues(data, texts, updatedAt);
    draw(t(`head.${issues[0]?.level ?? 'ok'}`, { n: issues.length }), subtitle(data.leader_id), issues, false);
  });
}
