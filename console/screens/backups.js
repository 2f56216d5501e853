// Backups screen: restorable time windows, restore commands for a chosen point in time, and the last test restore.
// The verdict and its reasons are the node's.

import { issueItem, issuesOf } from '../advice.js';
import { get, nameOf, parseName, poll } from '../api.js';
import {
  badge, code, count, duration, field, h, header, input, panel, s, shellQuote, time, undoCommand, update,
} from '../dom.js';
import { addTexts, explain, t } from '../i18n.js';

const POLL_INTERVAL = 10_000;
const SECOND = 1_000;
const MINUTE = 60_000;

addTexts('backups.', {
  ok: ['The last {span} can be restored', '可恢复过去 {span} 的数据'],
  bad: ['The backup needs attention', '备份需要处理'],
  soon: ['Nothing can be restored yet', '尚无可恢复的数据'],
  unknown: ['The state of the backup is unknown', '备份状态未知'],
  none: ['No archive is configured', '尚未配置归档'],
  option: ['To enable point-in-time recovery, start all nodes with the same bucket or shared directory:', '以同一存储桶或共享目录启动所有节点，即可启用时间点恢复（PITR）：'],
  elsewhere: ['This node has no archive_url. Open another node to see what can be restored.', '此节点未设置 archive_url。请打开其他节点查看可恢复的数据。'],
  lead: ['{target} is {span} behind.', '{target} 落后 {span}。'],
  good: [' The test restore at {time} succeeded, with {keys} keys.', '{time} 的恢复测试成功，共 {keys} 个键。'],
  untested: [' No test restore yet.', '尚未进行恢复测试。'],
  gap: ['Nothing between {from} and {to} can be restored.', '{from} 至 {to} 之间无法恢复。'],
  restore: ['Restore', '恢复'],
  time: ['Point in time (local time zone)', '时间点（本地时区）'],
  latest: ['Restore all data, as of the end of the archive, into a new cluster. Stop this cluster first.', '将全部数据恢复至归档的最新状态，作为新集群。请先停止本集群。'],
  quiet: ['There have been no writes since {time}, so the commands use that time.', '{time} 之后没有写入，因此命令使用该时间点。'],
  whole: ['Restore all data into a new cluster. Stop this cluster first.', '恢复全部数据为新集群。请先停止本集群。'],
  part: ['Restore a key prefix in this cluster. The command asks for confirmation.', '恢复本集群中某一前缀的键。命令执行前会要求确认。'],
});

// Returns the restorable time nearest to `ms`.
const nearestRestorable = (windows, ms) =>
  windows
    .map(({ from, to }) => Math.min(Math.max(ms, from.time_ms), to.time_ms))
    .reduce((best, one) => (Math.abs(one - ms) < Math.abs(best - ms) ? one : best));

const issueList = ({ health, advice }) => h('ul.issues', issuesOf(health, advice).map(issueItem));

// Formats a timestamp for a `datetime-local` input.
const localTime = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * MINUTE).toISOString().slice(0, -1);

const secondOf = (ms) => Math.floor(ms / SECOND);

function utcOffset(ms) {
  const ahead = -new Date(ms).getTimezoneOffset();
  return (ahead < 0 ? '-' : '+') + new Date(Math.abs(ahead) * MINUTE).toISOString().slice(11, 16);
}

// Renders the commands for a full restore and for undoing a prefix. Undo uses the cluster's own history from
// `historyStart` on, and the archive before that. With `isLatest`, the restore includes whatever is archived by the
// time it runs.
function commands({ target, cluster_id: cluster, key_file: keyFile, historyStart }, ms, prefix, isLatest) {
  const next = ' \\\n  ';
  const key = keyFile ? `${next}--key-file ${shellQuote(nameOf(keyFile))}` : '';
  const archive = `${shellQuote(nameOf(target))}${key}${next}--cluster ${cluster}`;
  const at = `'${localTime(ms).replace('.000', '')}${utcOffset(ms)}'`;
  const undoOptions = `${ms >= historyStart ? '' : `--archive ${archive} `}--since ${at}`;
  return [
    h('p', t(isLatest ? 'backups.latest' : 'backups.whole')),
    code(`kvorum restore --from ${archive}${isLatest ? '' : ` --at ${at}`}${next}--data-dir /var/lib/kvorum`),
    undoCommand(t('backups.part'), parseName(prefix || 'PREFIX'), undoOptions),
  ];
}

// Returns whether nothing has been written since the end of the last window, which comes from a listing that may be
// some seconds old. `/v1/revision` cannot tell, because it dates a write by the sample that follows it.
async function isIdleAtEnd({ windows }, signal) {
  if (!windows.length) return false;
  const { data } = await get('/v1/status', { signal });
  return data?.revision === windows.at(-1).to.revision;
}

function headlineOf({ health, windows }, now) {
  if (health === 'healthy') return t('backups.ok', { span: duration((now - windows[0].from.time_ms) / SECOND) });
  return t({ failing: 'backups.bad', pending: 'backups.soon' }[health] ?? 'backups.unknown');
}

// Describes the last test restore. A failed one is listed as a problem instead.
function describeTest(test) {
  if (!test) return t('backups.untested');
  if (test.error) return null;
  return t('backups.good', { time: time(test.finished_ms), keys: count(test.keys) });
}

export function show(route, { root, title, signal }) {
  let status = null;
  let now = 0;
  // The time that the user has chosen. Until then, the screen follows the end of the archive.
  let picked = null;

  const top = h('div');
  const body = h('div');
  const gaps = h('div');
  const ready = h('div');
  const ends = h('figcaption');
  const area = s('path.area');
  const edge = s('path.edge');
  const mark = s('path.mark');

  // The timeline needs a pointer; the date input is its accessible equivalent.
  const point = ({ buttons, clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    const first = status.windows[0].from.time_ms;
    if (buttons) pick(first + ((clientX - left) / width) * (now - first));
  };
  const plot = h(
    'div.plot',
    { 'aria-hidden': true, onpointerdown: point, onpointermove: point },
    s('svg', { viewBox: '0 0 600 100', preserveAspectRatio: 'none' }, area, edge, mark),
  );

  const pickTyped = () => pick(when.value ? new Date(when.value).getTime() : null);
  const when = h('input', { type: 'datetime-local', step: 1, onblur: draw, onchange: pickTyped });
  const prefix = input({ oninput: draw });
  const line = h(
    'div',
    { key: 'line' },
    panel(t('backups.restore'), h('figure', plot, ends), gaps),
    h('div.split panel', h('div', field(t('backups.time'), when), field(t('prefix'), prefix)), ready),
  );
  root.append(top, body);

  function draw() {
    const { windows } = status;
    const selected = nearestRestorable(windows, picked ?? windows.at(-1).to.time_ms);
    const first = windows[0].from.time_ms;
    const x = (ms) => ((600 * (ms - first)) / (now - first || 1)).toFixed(1);
    const boxes = windows.map(({ from, to }) => `M${x(from.time_ms)} 2V98H${x(to.time_ms)}V2z`).join('');
    area.setAttribute('d', boxes);
    edge.setAttribute('d', boxes);
    mark.setAttribute('d', `M${x(selected)} 0V100`);

    update(ends, h('span', time(first)), h('span', time(now)));
    update(
      gaps,
      windows
        .slice(1)
        .map(({ from }, at) =>
          h('p', t('backups.gap', { from: time(windows[at].to.time_ms), to: time(from.time_ms) })),
        ),
    );

    // Do not overwrite a date while the user is typing it.
    if (document.activeElement !== when) when.value = localTime(selected).slice(0, 19);

    // The input has whole seconds, so the second of the last write stands for that write.
    const { written, health } = status;
    const at = secondOf(selected) >= secondOf(written) ? written : selected;
    const isLatest = picked === null && health === 'healthy';
    const isQuiet = !isLatest && secondOf(selected) > secondOf(written);
    update(
      ready,
      isQuiet && h('p', badge('quiet', t('backups.quiet', { time: time(written) }))),
      commands(status, at, prefix.value, isLatest),
    );
  }

  function pick(ms) {
    picked = ms === null ? null : secondOf(ms) * SECOND;
    draw();
  }

  function showUnconfigured(data) {
    // The other nodes may have an archive.
    if (data.health !== 'disabled') {
      const headline = headlineOf(data, Date.now());
      title(headline);
      update(top, header(headline, t('backups.elsewhere')), issueList(data));
      update(body);
    } else {
      update(top, header(t('backups.none'), t('backups.option')));
      update(body, code('--archive-url s3://BUCKET/PREFIX'));
    }
  }

  function showArchive(data, historyStart, isIdle) {
    const { windows, target, latest_restorable_ms: last, lag_ms: lag } = data;
    status = { ...data, historyStart };
    now = last ? last + lag : Date.now();

    // The idle period after the last write is restorable too. For any time in it, the command uses that write's time.
    status.written = windows.at(-1)?.to.time_ms;
    if (isIdle && status.written < last) windows.at(-1).to.time_ms = last;

    const headline = headlineOf(data, now);
    const lead = [last && t('backups.lead', { target, span: duration(lag / SECOND) }), describeTest(data.last_test_restore)];
    title(headline);
    update(top, header(headline, lead), issueList(data));
    update(body, windows.length > 0 ? line : data.last_error);
    if (windows.length) draw();
  }

  poll(POLL_INTERVAL, signal, async () => {
    // No revision exists at time 0, so the node reports its oldest recorded revision that is not compacted.
    const [{ ok, data, error }, lookup] = await Promise.all([
      get('/v1/backup/status', { signal }),
      get('/v1/revision?at=0', { signal }),
    ]);
    const isIdle = data?.target && (await isIdleAtEnd(data, signal));
    if (signal.aborted || (status && error?.code === 'unreachable')) return;

    if (!ok) {
      update(top, header(t('screen.backups'), explain(error)));
      update(body);
    } else if (data.target) {
      showArchive(data, lookup.data?.oldest?.time_ms ?? Infinity, isIdle);
    } else {
      showUnconfigured(data);
    }
  });
}
