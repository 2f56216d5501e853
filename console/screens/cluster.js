// The cluster at a glance, and for each trouble the command that helps, as docs/how-to/disaster-recovery.md has it.

import { everywhere, get, originOf, poll, session, votesOf } from '../api.js';
import { lineChart } from '../chart.js';
import { badge, button, code, count, h, head, icon, panel, s, size, span, table, time, took, update } from '../dom.js';
import { add, describeMismatch, explain, t } from '../i18n.js';

const PAUSE = 3_000;
// The charts are as wide as the time that has figures, and at LEAST a minute. The last GAPS are told in words.
const [LEAST, GAPS] = [60_000, 5];

add('head.', {
  ok: ['The cluster is healthy', '集群运行正常'],
  warn: ['The cluster works, with {n} {n|warning|warnings}', '集群可用，有 {n} 项警告'],
  bad: ['The cluster works, but needs attention', '集群可用，但需要处理'],
  down: ['The cluster is unavailable', '集群不可用'],
  none: ['This node is not in a cluster yet', '此节点尚未加入集群'],
});
add('lead.', {
  now: ['Node {id} leads.', '节点 {id} 是领导者。'],
  none: ['There is no leader.', '没有领导者。'],
  few: ['No majority: {up} of {all} voters {up|is|are} up, {need} are needed.', '未达多数：{all} 个投票节点中 {up} 个在线，需要 {need} 个。'],
  lost: ['As of {time}', '以下为 {time} 时的状态'],
  votes: [' {up} of {all} {all|voter|voters} {up|is|are} up.', '{all} 个投票节点中 {up} 个在线。'],
  spare: [' {n} can fail without an outage.', '还可承受 {n} 个节点故障。'],
  last: ['If one more node fails, the cluster stops.', '再有一个节点故障，集群就会停止。'],
  each: [' All are needed.', '所有节点缺一不可。'],
});
add('chart.', {
  title: ['The last hour', '过去一小时'],
  soon: ['The first figures arrive within a few seconds.', '首批数据将在几秒内出现。'],
  missing: ['No figures from {n|node|nodes} {ids}', '缺少节点 {ids} 的数据'],
  unready: ['No node was ready', '没有节点就绪'],
  brief: ['No node was ready at one check, as in a leader change', '某次检查时没有节点就绪（如领导者切换）'],
  some: ['{n|Node|Nodes} {ids} {n|was|were} not ready', '节点 {ids} 未就绪'],
  slowest: ['slowest node', '最慢的节点'],
  writes: ['Writes per second', '每秒写入'],
  write: ['Write latency', '写入延迟'],
  reads: ['Reads per second', '每秒读取'],
  log_sync: ['Log sync latency', '日志同步延迟'],
  all: ['all nodes', '所有节点'],
});
add('node.', {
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
  free: ['{size} free', '剩余 {size}'],
  certificate: ['certificate: {days} {days|day|days}', '证书：{days} 天'],
});
add('state.', {
  leads: ['leader', '领导者'],
  follows: ['follower', '跟随者'],
  learns: ['learner', '学习者'],
  unready: ['not ready', '未就绪'],
  down: ['no response', '无响应'],
  unknown: ['unknown', '未知'],
});
add('way.', {
  more: ['If that does not help', '如果仍未解决'],
  majority: ['Start the other nodes with their data folders, and nothing is lost.', '请用原数据目录启动其余节点，数据不会丢失。'],
  told: ['Node {id} reports: {reason}', '节点 {id} 报告：{reason}'],
  cannotVote: ['Node {id} may not vote yet: {reason}', '节点 {id} 暂时不能投票：{reason}'],
  down: ['Node {id} at {addr} is not responding. Start it.', '节点 {id}（{addr}）无响应，请启动它。'],
  lag: ['Node {id} is {lag} entries behind. If that lasts, check its disk and network.', '节点 {id} 落后 {lag} 个条目。若持续，请检查磁盘和网络。'],
  NOSPACE: ['Node {id} is out of space. Delete keys, then compact up to the revision that this prints.', '节点 {id} 空间不足。请删除键，再压缩到该命令输出的修订号。'],
  CORRUPT: ['The CORRUPT alarm of node {id} stops all reads and writes. Disarm it once the data is sound.', '节点 {id} 的 CORRUPT 告警已停止所有读写。确认数据无误后请解除。'],
  disk: ['Node {id} has {free} of disk space left. Below {reserve}, no data can be added.', '节点 {id} 磁盘剩余 {free}，低于 {reserve} 时无法新增数据。'],
  open: ['{n|Node|Nodes} {ids} {n|is|are} open: {reason}', '节点 {ids} 处于开放状态：{reason}'],
  certificate: ['The certificate of node {id} has {days} {days|day|days} left. Replace it; no restart is needed.', '节点 {id} 的证书剩余 {days} 天。请替换，无需重启。'],
});

const START = 'systemctl start kvorum';
const STATUS = 'kvorum status';
const ROOM = 'kvorum del --prefix PREFIX\nkvorum compact REVISION';

// figure reads one of a text of /metrics; null if it is not there.
function figure(text, name) {
  const [, value] = new RegExp(`^${name} (\\S+)$`, 'm').exec(text) ?? [];
  return value === undefined ? null : Number(value);
}

// troubles finds them in an answer of `/v1/members` and in texts of `/metrics`, the worst first. Their steps are
// commands, of which mostly the first suffices.
function troubles({ leader_id: leader, members, ...check }, texts, rate, now) {
  const found = [];
  const tell = (level, key, values, ...steps) => found.push({ level, key, values, steps });
  const votes = votesOf(members);
  const left = members.find(({ status }) => status);
  if (leader === null && votes.up < votes.need) {
    tell('down', 'majority', {}, START, `# a copy of what is left
kvorum backup create before.backup --consistency local --endpoints ${new URL(originOf(left)).host}
# on that machine; this changes nothing yet\nsystemctl stop kvorum\nkvorum recover --data-dir /var/lib/kvorum`);
  } else if (leader === null) {
    tell('down', 'told', { id: left.id, reason: left.status.not_ready_reason ?? t('head.down') }, STATUS);
  }
  const alarms = new Map(members.flatMap(({ status }) => status?.alarms ?? []).map((one) => [one.alarm + one.member_id, one]));
  for (const { alarm, member_id: id } of alarms.values()) {
    if (alarm === 'NOSPACE') tell('bad', alarm, { id }, ROOM);
    else tell('down', alarm, { id }, STATUS, 'kvorum alarm disarm corrupt');
  }

  for (const { id, addr, role, leader: leads, lag, status } of members) {
    const [, host, port] = /(.*)(:.*)/.exec(addr);
    if (status) {
      const { corruption, ready, cert_expires_in_days: days, disk_free_bytes: free, disk_reserve_bytes: reserve } = status;
      if (corruption) tell('bad', 'told', { id, reason: corruption }, STATUS);
      else if (role === 'voter' && status.cannot_vote) tell('warn', 'cannotVote', { id, reason: status.cannot_vote }, STATUS);
      else if (leader !== null && !ready) tell('warn', 'told', { id, reason: status.not_ready_reason }, STATUS);
      else if (!leads && lag > Math.max(1_000, 5 * rate)) tell('warn', 'lag', { id, lag: count(lag) }, 'kvorum member list');
      if (days < 14) {
        tell(days < 0 ? 'bad' : 'warn', 'certificate', { id, days: Math.max(0, days) },
          `kvorum cert --node kv${id}=${host} --overwrite\nscp certs/kv${id}.crt certs/kv${id}.key ${host}:/etc/kvorum/`);
      }
      if (free < 2 * reserve && !alarms.size) tell('warn', 'disk', { id, free: size(free), reserve: size(reserve) }, ROOM);
    } else if (leader !== null) {
      const next = Math.max(...members.map((member) => member.id)) + 1;
      const clients = left.status.http_addr.replace(/^.*:/, ':');
      const peers = left.addr.endsWith(clients) ? '' : `${clients} --peer-addr NEW-HOST`;
      tell('warn', 'down', { id, addr }, START, `# on a new machine
kvorum serve --id ${next} --http-addr NEW-HOST${peers}${port} --data-dir /var/lib/kvorum \\
    --cluster-secret-file /etc/kvorum/secret\n# anywhere\nkvorum member replace ${id} NEW-HOST${port}`);
    }
  }

  // Nodes that are open in the same way have the same words for it.
  const open = members.flatMap(({ id, status }) => (status?.security_warnings ?? []).map((one) => ({ id, ...one })));
  for (const [words, { message, command }] of new Map(open.map((one) => [one.message + one.command, one]))) {
    const ids = open.filter((one) => one.message + one.command === words).map(({ id }) => id);
    tell('warn', 'open', { id: words, ids: ids.join(', '), n: ids.length, reason: message }, command);
  }

  if (check.backup_stopped) tell('bad', 'archive.stopped', { reason: check.backup_stopped }, 'kvorum backup status');
  for (const mismatch of check.mismatches ?? []) tell('warn', 'config.mismatch', ...describeMismatch(mismatch));
  for (const { node_id: id, message: reason } of check.backup_errors ?? []) tell('warn', 'archive.fault', { id, reason }, 'kvorum backup status');

  const told = (name) => texts.map((text) => figure(text, `kvorum_backup_${name}`)).filter((value) => value !== null);
  const late = Math.min(...told('lag_seconds'));
  const checked = Math.max(...told('last_test_restore_timestamp_seconds'));
  if (late > 300 && late < Infinity) tell('warn', 'archive.late', { span: span(late) }, 'kvorum backup status');
  const isOld = checked > 0 && now / 1_000 - checked > 172_800;
  if (isOld || Math.max(...told('last_test_restore_failed')) > 0) tell('warn', 'archive.unproven', {}, 'kvorum backup status');
  return ['down', 'bad', 'warn'].flatMap((level) => found.filter((one) => one.level === level));
}

const troubleItem = ({ level, key, values, steps: [first, ...others] }) =>
  h('li', { key: level + key + values.id, class: level }, icon(level === 'warn' ? 'warn' : 'bad'), h('div',
    h('p', t(key.includes('.') ? key : `way.${key}`, values)), code(first),
    others.length > 0 && h('details', h('summary', t('way.more')), others.map(code))));

const SHAPES = { leads: 'lead', follows: 'ok', learns: 'quiet', unready: 'warn', down: 'bad', unknown: 'quiet' };

function stateOf({ id, role, leader, status }, isLost) {
  if (isLost) return id === session.node ? 'down' : 'unknown';
  if (!status) return 'down';
  if (leader) return 'leads';
  return status.ready ? (role === 'voter' ? 'follows' : 'learns') : 'unready';
}

// emblem draws the nodes in a ring.
function emblem(members, isLost) {
  const radius = members.length > 1 ? 56 : 0;
  const places = members.map((member, at) => {
    const angle = (at / members.length - 0.25) * 2 * Math.PI;
    const place = [Math.cos(angle), Math.sin(angle)].map((part) => (radius * part).toFixed(1)).join(' ');
    return { id: member.id, state: stateOf(member, isLost), place };
  });
  const leader = places.find(({ state }) => state === 'leads');
  return s('svg.emblem', { viewBox: '-80 -80 160 160', 'aria-hidden': true },
    places.map(({ id, state, place }) => leader && state !== 'down'
      && s('path', { key: `to ${id}`, class: state, d: `M${leader.place}L${place}` })),
    places.map(({ id, state, place }) => s('g', { key: id, class: state, transform: `translate(${place})` },
      s('circle', { r: members.length > 6 ? 13 : 18 }), s('text', { dy: '.35em' }, id))));
}

const COLUMNS = { id: 'name', state: '', lag: 'number', disk: '', memory: 'number', data: 'number', hash: '', version: '' };

function cellsOf(member, isLost) {
  const { id, addr, lag, status, error } = member;
  const state = stateOf(member, isLost);
  const below = (words) => h('small', words);
  const begin = (words) => [[h('strong', id), below(addr)], [badge(SHAPES[state], t(`state.${state}`)), below(words)]];
  if (state === 'down' || !status) return [...begin(error), ...Array(6).fill('–')];
  const { disk_free_bytes: free, disk_total_bytes: total, cert_expires_in_days: days, state_hash: hash } = status;
  return [
    ...begin(state === 'unready' ? status.not_ready_reason : t('node.up', { span: span(status.uptime_seconds) })),
    lag == null ? '–' : count(lag),
    [h('span.meter', { style: { '--part': `${100 - (100 * free) / total}%` } }),
      below(t('node.free', { size: size(free) }))],
    size(status.resident_bytes),
    size(status.data_bytes),
    [hash ? h('code', { title: hash }, hash.slice(0, 8)) : '–', below(t('revision', status))],
    [status.version, days != null && below(t('node.certificate', { days }))],
  ];
}

const CHARTS = { writes: count, write: took, reads: count, log_sync: took };

// gapsOf finds the times in which members were missing or none was ready: `{ level, words, from, to }`.
// A new node, or one that keeps no figures, is not missing.
export function gapsOf({ steps, step_ms: length }, members) {
  const gaps = [];
  const byTime = new Map(steps.map((step) => [step.time_ms, step]));
  const firsts = members.map(({ id, status }) => steps.find(({ nodes }) => nodes.includes(id))?.time_ms ?? (status ? Infinity : 0));
  const named = (key, ids) => ids.length && t(key, { n: ids.length, ids: ids.join(', ') });
  for (let to = steps[0].time_ms; to <= steps.at(-1).time_ms; to += length) {
    const { nodes = [], ready } = byTime.get(to) ?? {};
    const ids = members.map(({ id }) => id).filter((id, at) => firsts[at] < to && !nodes.includes(id));
    const { up, need } = votesOf(members.map(({ id, role }) => ({ role, status: nodes.includes(id) })));
    const isDown = ready?.length === 0 && up >= need;
    const lasts = isDown && [to - length, to + length].some((near) => byTime.get(near)?.ready.length === 0);
    const words = [isDown ? t(lasts ? 'chart.unready' : 'chart.brief') : !ready?.length && named('chart.some', nodes), named('chart.missing', ids)]
      .filter(Boolean).join(' · ');
    const last = gaps.at(-1);
    if (last?.words === words && last.to === to - length) last.to = to;
    else if (words) gaps.push({ level: lasts ? 'bad' : 'warn', words, from: to - length, to });
  }
  return gaps;
}

async function askMembers(signal) {
  const ask = () => get('/v1/members', { signal, wait: 6_000 });
  const first = await ask();
  // A node that is cut off does not speak for the cluster. This turns to one that does, if there is one.
  return first.data?.leader_id === null && (await get('/ready', { signal })).ok ? ask() : first;
}

async function askFigures(signal) {
  const options = { signal, as: 'text', headers: { Accept: 'text/plain' }, wait: 4_000 };
  const ask = async (at) => (await get('/metrics', { ...options, at })).data;
  return (await Promise.all(everywhere().map(ask))).filter(Boolean);
}

export function show(place, { root, title, signal }) {
  const linked = [];
  const charts = Object.entries(CHARTS).map(([name, write]) => lineChart({
    title: t(`chart.${name}`), write, linked,
    ...(write === took && { names: ['p50', 'p99'], least: 0.002 }),
  }));
  const top = h('div.state', { role: 'status' }, head(t('place.cluster')));
  const [ways, list, gapList] = [h('ul.troubles'), h('div'), h('ul.gaps')];
  const hour = panel(t('chart.title'), gapList, h('div.charts', charts.map(({ node }) => node)));
  root.append(top, ways, list);

  let [members, heard, rate] = [[], 0, 0];

  function drawHour(timeline) {
    const { steps, step_ms: step } = timeline;
    if (!hour.isConnected) root.append(hour);
    hour.lastChild.hidden = !steps.length;
    if (!steps.length) return update(gapList, h('li', t('chart.soon')));
    const [gaps, from] = [gapsOf(timeline, members), steps[0].time_ms];
    const to = Math.max(from + LEAST, steps.at(-1).time_ms);
    rate = steps.at(-1).writes;
    Object.entries(CHARTS).forEach(([name, write], at) => charts[at].draw(steps.map((one) => ({
      time: one.time_ms, values: write === took ? one[`${name}_us`]?.map((micros) => micros / 1e6) ?? [] : [one[name]],
    })), { from, to, step, gaps, note: t(write === took ? 'chart.slowest' : 'chart.all') }));
    return update(gapList, gaps.slice(-GAPS).map((gap) =>
      h('li', badge(gap.level, gap.words, ' ', h('small', `${time(gap.from)} – ${time(gap.to)}`)))));
  }

  function leadOf(id) {
    const votes = votesOf(members);
    if (id === null) return t(votes.up < votes.need ? 'lead.few' : 'lead.none', votes);
    const told = t('lead.now', { id }) + t('lead.votes', votes);
    if (votes.up > votes.need) return told + t('lead.spare', { n: votes.up - votes.need });
    return [told, votes.up < votes.all ? h('strong.wrong', ' ', t('lead.last')) : votes.all > 1 && t('lead.each')];
  }

  function draw(words, lead, found, isLost) {
    title(words);
    top.classList.toggle('alarm', isLost || ['down', 'bad'].includes(found[0]?.level));
    update(top, head(words, lead), emblem(members, isLost));
    update(ways, found.map(troubleItem));
    const columns = Object.entries(COLUMNS).map(([name, kind]) => [t(`node.${name}`), kind]);
    const rows = members.map((member) => ({ key: member.id, cells: cellsOf(member, isLost) }));
    update(list, panel(t('node.all'), table(t('node.all'), columns, rows)));
  }

  poll(PAUSE, signal, async () => {
    const [{ ok, data, error }, texts, timeline] =
      await Promise.all([askMembers(signal), askFigures(signal), get('/v1/metrics/history', { signal, quiet: true, wait: 6_000 })]);
    if (signal.aborted) return;
    if (!ok && members.length && error.code === 'unreachable') {
      draw(t(session.roams ? 'error.unreachable' : 'node.lost', { id: session.node }), t('lead.lost', { time: time(heard) }), [], true);
      return;
    }
    if (!ok || !data.members.length) {
      update(top, ok ? [head(t('head.none')), code('kvorum init 1=HOST:PORT 2=HOST:PORT 3=HOST:PORT')]
        : head(t('place.cluster'), explain(error), session.declined && button(t('login.do'), { onclick: () => session.ask(error) })));
      return;
    }
    [members, heard] = [data.members, Date.now()];
    if (timeline.ok) drawHour(timeline.data);
    const found = troubles(data, texts, rate, heard);
    draw(t(`head.${found[0]?.level ?? 'ok'}`, { n: found.length }), leadOf(data.leader_id), found, false);
  });
}
