// Cluster screen: health, nodes and charts. Each problem comes with the command from docs/how-to/disaster-recovery.md.

import { issueItem, issuesOf } from '../advice.js';
import { get, poll, quorumOf, session } from '../api.js';
import { lineChart } from '../chart.js';
import {
  TARGET, badge, button, code, count, duration, h, header, latency, panel, s, size, table, time, update,
} from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';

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

  // Members that are up and keep no metrics may have been a ready quorum.
  const unknown = quorumOf(members.map(({ role }, at) => ({ role, status: firstSeen[at] === Infinity })));
  const isOutage = (at) => at >= steps[0].time_ms && at <= steps.at(-1).time_ms && !byTime.get(at)?.ready.length;

  for (let to = steps[0].time_ms; to <= steps.at(-1).time_ms; to += length) {
    const { nodes = [], ready } = byTime.get(to) ?? {};
    const ids = members.map(({ id }) => id).filter((id, at) => firstSeen[at] < to && !nodes.includes(id));
    const isSustained = isOutage(to) && [to - length, to + length].some(isOutage) && unknown.up < unknown.need;
    const level = isSustained ? 'bad' : 'warn';

    // Unless a quorum has reported, the label names the nodes that did.
    const { up, need } = quorumOf(members.map(({ id, role }) => ({ role, status: nodes.includes(id) })));
    let readiness = '';
    if (ready?.length === 0 && up >= need) readiness = t(isSustained ? 'chart.unready' : 'chart.brief');
    else if (!ready?.length) readiness = named('chart.some', nodes);
    const label = [readiness, named('chart.missing', ids)].filter(Boolean).join(' · ');

    // Consecutive steps with the same label form one gap.
    const last = gaps.at(-1);
    if (last?.label === label && last.level === level && last.to === to - length) last.to = to;
    else if (label) gaps.push({ level, label, from: to - length, to });
  }
  return gaps;
}

async function fetchMembers(signal) {
  const fetchOne = () => get('/v1/members', { signal, timeout: 6_000 });
  const first = await fetchOne();
  // A partitioned node's view is unreliable. Requesting `/ready` fails over to a ready node, if there is one.
  return first.data?.leader_id === null && (await get('/ready', { signal })).ok ? fetchOne() : first;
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
    const [{ ok, data, error }, history] = await Promise.all([
      fetchMembers(signal),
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
      title(t('screen.cluster'));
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
    const issues = issuesOf(data.backup_health, data.advice, data);
    draw(t(`head.${issues[0]?.level ?? 'ok'}`, { n: issues.length }), subtitle(data.leader_id), issues, false);
  });
}
