// Slow requests: the recent ones of all reachable nodes, each with the time that it spent in each stage.

import { decodeKey, displayKey, get, liveOrigins, nameOf, prefixEnd, resultsByNode, session } from './api.js';
import { legend, stackedBar } from './chart.js';
import { badge, button, count, h, latency, panel, table, time, update } from './dom.js';
import { addTexts, explain, t } from './i18n.js';

// Rows shown at a time.
const PAGE_ROWS = 20;
// Keys shown per request.
const MAX_KEYS = 3;

const STAGES = {
  admission: ['admission', '准入'],
  forwarding: ['forwarding', '转发'],
  fsync: ['fsync', 'fsync'],
  replication: ['replication', '复制'],
  flow_control: ['flow control', '流量控制'],
  apply: ['apply', '应用'],
  read_index: ['read index', '读索引'],
  scan: ['scan', '扫描'],
};
addTexts('stage.', STAGES);
addTexts('cause.', {
  admission: ['authorization, limits and queueing behind earlier writes', '鉴权、限流及排队等待先前的写入'],
  forwarding: ['finding and reaching the leader', '查找并连接领导者'],
  fsync: ['writing the Raft log', '写入 Raft 日志'],
  replication: ['waiting for a quorum', '等待法定人数确认'],
  flow_control: ['waiting for a follower that lags in applying writes', '等待应用写入滞后的跟随者'],
  apply: ['applying to the state machine', '应用到状态机'],
  read_index: ['confirming the read with a quorum', '向法定人数确认读取'],
  scan: ['reading the keys', '读取键'],
});
addTexts('slow.', {
  title: ['Slow requests', '慢请求'],
  lead: ['Recent requests that took longer than {threshold}, from {n} of {all} {all|node|nodes}.', '最近耗时超过 {threshold} 的请求（{n}/{all} 个节点）。'],
  none: ['No recent request took longer than {threshold} on {n} of {all} {all|node|nodes}.', '最近没有耗时超过 {threshold} 的请求（{n}/{all} 个节点）。'],
  denied: ['Slow requests show the keys of all users. To view them, you need the root role, or the kvorum:monitoring role and read permission on all keys.', '慢请求包含所有用户的键。查看它们需要 root 角色，或者 kvorum:monitoring 角色以及所有键的读取权限。'],
  time: ['Time', '时间'],
  request: ['Request', '请求'],
  client: ['Client', '客户端'],
  duration: ['Duration', '耗时'],
  stages: ['Stages', '阶段'],
  most: ['{percent}% {stage}: {cause}', '{percent}% 用于{cause}（{stage}）'],
  prefix: ['prefix {prefix}', '前缀 {prefix}'],
  more: ['and {count} more', '另有 {count} 项'],
});

const COLUMNS = { time: 'whole', request: 'name', client: '', duration: 'number', stages: 'stages' };

const micros = (us) => latency(us / 1e6);

function describeKeys({ lease, range_end: end, range_end_base64: endBase64, ...start }) {
  if (lease !== undefined) return `${t('lease')} ${lease}`;
  const first = nameOf(start);
  if ((end ?? endBase64) === undefined) return displayKey(first);

  // As in etcd, the end `\0` means that there is none.
  const last = end === '\0' ? '' : nameOf({ key: end, key_base64: endBase64 });
  if (decodeKey(last) !== prefixEnd(decodeKey(first))) return `${displayKey(first)} … ${displayKey(last)}`;
  return first ? t('slow.prefix', { prefix: displayKey(first) }) : t('all');
}

// Renders what was requested, the outcome unless it is a success, and the first few keys.
function requestCell({ request, outcome, keys }) {
  const names = [...new Set(keys.map(describeKeys))];
  return [
    h('code', request),
    outcome !== 'ok' && [' ', badge('warn', h('code', outcome))],
    names.slice(0, MAX_KEYS).map((one) => h('small', one)),
    names.length > MAX_KEYS && h('small', t('slow.more', { count: count(names.length - MAX_KEYS) })),
  ];
}

// Renders the time spent in each stage, and explains the longest stage.
function stagesCell({ duration_us: total, stages_us: stages }) {
  const parts = Object.keys(STAGES).map((name) => [t(`stage.${name}`), stages[name] ?? 0, name]);
  const [stage, longest, name] = parts.reduce((most, part) => (part[1] > most[1] ? part : most));
  const percent = Math.round((100 * longest) / total);
  return [stackedBar(parts, micros), h('small', t('slow.most', { stage, percent, cause: t(`cause.${name}`) }))];
}

function cellsOf(slow) {
  const { node, time_ms: ms, user, remote, duration_us: total } = slow;
  const client = user ? displayKey(nameOf(user)) : !remote && '–';
  return [
    [time(ms), h('small', node)],
    requestCell(slow),
    [client, h('small', remote)],
    micros(total),
    stagesCell(slow),
  ];
}

// Creates the panel. Returns `{ node, refresh(members) }`.
export function slowRequests(signal) {
  const node = h('div');
  let requests = [];
  let summary = {};
  let limit = PAGE_ROWS;
  // The token that lacks the permission, with which it is pointless to ask again.
  let denied;
  const show = (...content) => update(node, panel(t('slow.title'), content));

  function showMore() {
    limit += PAGE_ROWS;
    draw();
  }

  function draw() {
    if (!requests.length) {
      show(h('p', t('slow.none', summary)));
      return;
    }

    const columns = Object.entries(COLUMNS).map(([name, kind]) => [t(`slow.${name}`), kind]);
    const rows = requests.slice(0, limit).map((one) => ({ cells: cellsOf(one) }));
    show(
      h('p', t('slow.lead', summary)),
      legend(Object.keys(STAGES).map((name) => t(`stage.${name}`))),
      table(t('slow.title'), columns, rows),
      requests.length > limit && h('p', button(t('more'), { onclick: showMore })),
    );
  }

  async function refresh(members) {
    const { token } = session;
    if (token === denied) return;

    // Each node knows only its own requests. An error is shown only if the query fails on every node.
    const responses = await Promise.all(liveOrigins().map((at) => get('/v1/slow-requests', { at, signal })));
    const results = resultsByNode(responses);
    if (signal.aborted) return;
    if (!results.length) {
      const isDenied = responses.some(({ error }) => error.code === 'permission_denied');
      if (isDenied) denied = token;
      show(h('p', isDenied ? t('slow.denied') : explain(responses[0].error)));
      return;
    }

    // Merge the nodes' lists, newest first.
    requests = results
      .flatMap(({ node_id: id, requests: own }) => {
        const label = members.find((member) => member.id === id)?.name ?? t('node.here', { id });
        return own.map((one) => ({ ...one, node: label }));
      })
      .sort((one, other) => other.time_ms - one.time_ms);
    const thresholds = new Set(results.map(({ threshold_ms: ms }) => latency(ms / 1e3)));
    summary = { threshold: [...thresholds].join(' / '), n: results.length, all: session.others.length + 1 };
    draw();
  }

  return { node, refresh };
}
