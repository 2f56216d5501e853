// The archive: the times that can be restored, where one is picked for the commands, and whether that is proven.
// Trouble is what it is for `kvorum backup status`.

import { get, nameOf, poll } from '../api.js';
import { badge, code, count, field, h, head, icon, input, panel, quoted, s, span, time, undoing, update } from '../dom.js';
import { add, describeMismatch, explain, t } from '../i18n.js';

const PAUSE = 10_000;
const [SECOND, MINUTE, DAY] = [1_000, 60_000, 86_400_000];

add('backups.', {
  ok: ['The last {span} can be restored', '可恢复过去 {span} 的数据'],
  bad: ['The backup needs attention', '备份需要处理'],
  soon: ['Nothing can be restored yet', '尚无可恢复的数据'],
  none: ['There is no archive', '尚未配置归档'],
  option: ['Start all nodes with the same bucket or shared folder to restore any moment:', '以同一存储桶或共享目录启动所有节点，即可恢复到任意时刻：'],
  elsewhere: ['This node has no archive_url. Open another node to see what can be restored.', '此节点未设置 archive_url。请打开其他节点查看可恢复的数据。'],
  lead: ['{target} is {span} behind.', '{target} 落后 {span}。'],
  good: [' The test restore of {time} succeeded, with {keys} keys.', '{time} 的恢复测试成功，共 {keys} 个键。'],
  untested: [' No test restore yet.', '尚未进行恢复测试。'],
  gap: ['Nothing between {from} and {to} can be restored.', '{from} 至 {to} 之间无法恢复。'],
  restore: ['Restore', '恢复'],
  moment: ['Moment, in your time zone', '时刻（本地时区）'],
  quiet: ['Nothing has been written since {time}, so the commands name that moment.', '{time} 之后没有写入，因此命令使用该时刻。'],
  whole: ['All data, as a new cluster. Stop this one first.', '恢复全部数据为新集群。请先停止本集群。'],
  part: ['Keys with a prefix, in this cluster. The command asks first.', '恢复本集群中某一前缀的键。命令会先询问。'],
});

// near gives the moment nearest to `ms` that can be restored.
const near = (windows, ms) => windows.map(({ from, to }) => Math.min(Math.max(ms, from.time_ms), to.time_ms))
  .reduce((best, one) => (Math.abs(one - ms) < Math.abs(best - ms) ? one : best));

// troubles gives `[words, the node's own, command]` for each.
function troubles({ lag_ms: lag, last_error: failure, blocking_error: fault, stopped, mismatches = [], windows, last_test_restore: test }, now) {
  const save = 'kvorum backup create /backup';
  const late = lag > 5 * MINUTE && t('archive.late', { span: span(lag / SECOND) });
  const isProven = !test || (!test.error && now - test.finished_ms < 2 * DAY);
  const differing = mismatches.filter(({ setting }) => setting.startsWith('archive_')).map(describeMismatch);
  return [
    stopped && [t('archive.stopped', { reason: stopped }), null, save],
    ...differing.map(([values, command]) => [t('config.mismatch', values), null, command]),
    fault && fault !== failure && [null, fault, save],
    (late || (failure && windows.length > 0)) && [late, failure, failure ? save : 'kvorum status'],
    !isProven && [t('archive.unproven'), test.error, save],
  ].filter(Boolean);
}

const troubleList = (found) => h('ul.troubles', found.map(([why, told, command]) =>
  h('li.warn', icon('warn'), h('div', why && h('p', why), told && h('p', told), code(command)))));

// localOf writes a moment as the field has it, and zoneOf the time zone of that.
const localOf = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * MINUTE).toISOString().slice(0, -1);
function zoneOf(ms) {
  const ahead = -new Date(ms).getTimezoneOffset();
  return (ahead < 0 ? '-' : '+') + new Date(Math.abs(ahead) * MINUTE).toISOString().slice(11, 16);
}

// commands restore everything, and some keys, of the last day out of the cluster itself.
function commands({ target, cluster_id: cluster }, ms, prefix, now) {
  const next = ' \\\n  ';
  const archive = `${quoted(nameOf(target))}${next}--cluster ${cluster} `;
  const at = `'${localOf(ms).replace('.000', '')}${zoneOf(ms)}'`;
  return [h('p', t('backups.whole')), code(`kvorum restore --from ${archive}--at ${at}${next}--data-dir /var/lib/kvorum`),
    undoing(t('backups.part'), nameOf(prefix || 'PREFIX'), `${now - ms < DAY ? '' : `--archive ${archive}`}--since ${at}`)];
}

export function show(place, { root, title, signal }) {
  let [status, now, chosen] = [null, 0, null];
  const [top, body, gaps, ready, ends] = [h('div'), h('div'), h('div'), h('div'), h('figcaption')];
  const [area, edge, mark] = ['area', 'edge', 'mark'].map((name) => s(`path.${name}`));

  // The line is for pointers, the field for all.
  const point = ({ buttons, clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    const first = status.windows[0].from.time_ms;
    if (buttons) pick(first + ((clientX - left) / width) * (now - first));
  };
  const plot = h('div.plot', { 'aria-hidden': true, onpointerdown: point, onpointermove: point },
    s('svg', { viewBox: '0 0 600 100', preserveAspectRatio: 'none' }, area, edge, mark));
  const when = h('input', { type: 'datetime-local', step: 1, onblur: draw, onchange: () => when.value && pick(new Date(when.value).getTime()) });
  const prefix = input({ oninput: draw });
  const line = h('div', { key: 'line' }, panel(t('backups.restore'), h('figure', plot, ends), gaps),
    h('div.split panel', h('div', field(t('backups.moment'), when), field(t('prefix'), prefix)), ready));
  root.append(top, body);

  function draw() {
    const { windows } = status;
    const first = windows[0].from.time_ms;
    const x = (ms) => ((600 * (ms - first)) / (now - first || 1)).toFixed(1);
    const boxes = windows.map(({ from, to }) => `M${x(from.time_ms)} 2V98H${x(to.time_ms)}V2z`).join('');
    area.setAttribute('d', boxes);
    edge.setAttribute('d', boxes);
    mark.setAttribute('d', `M${x(chosen)} 0V100`);
    update(ends, h('span', time(first)), h('span', time(now)));
    update(gaps, windows.slice(1).map(({ from }, at) =>
      h('p', t('backups.gap', { from: time(windows[at].to.time_ms), to: time(from.time_ms) }))));
    // A date that is being typed stays as it is.
    if (document.activeElement !== when) when.value = localOf(chosen).slice(0, 19);
    const isLater = localOf(status.written).slice(0, 19) < localOf(chosen).slice(0, 19);
    update(ready, isLater && h('p', badge('quiet', t('backups.quiet', { time: time(status.written) }))),
      commands(status, Math.min(chosen, status.written), prefix.value, now));
  }

  function pick(ms) {
    chosen = near(status.windows, Math.floor(ms / SECOND) * SECOND);
    draw();
  }

  poll(PAUSE, signal, async () => {
    const { ok, data, error } = await get('/v1/backup/status', { signal });
    if (signal.aborted || (status && error?.code === 'unreachable')) return;
    // The other nodes may have an archive.
    const elsewhere = ok && !data.target ? troubles(data, Date.now()) : [];
    if (elsewhere.length) {
      title(t('backups.bad'));
      update(top, head(t('backups.bad'), t('backups.elsewhere')), troubleList(elsewhere));
      update(body);
      return;
    }
    if (!ok || !data.target) {
      update(top, head(ok ? t('backups.none') : t('place.backups'), ok ? t('backups.option') : explain(error)));
      update(body, ok && code('--archive-url s3://BUCKET/PREFIX'));
      return;
    }
    status = data;
    const { windows, target, latest_restorable_ms: last, lag_ms: lag, last_test_restore: test, last_error: failure } = data;
    now = last ? last + lag : Date.now();
    // After the last write comes a time without any. The command takes the write for all of it.
    status.written = windows.at(-1)?.to.time_ms;
    if (status.written < last) windows.at(-1).to.time_ms = last;
    const found = troubles(data, now);
    const since = windows.length > 0 && (now - windows[0].from.time_ms) / SECOND;
    const words = found.length ? t('backups.bad') : since ? t('backups.ok', { span: span(since) }) : t('backups.soon');
    title(words);
    update(top, head(words, [t('backups.lead', { target, span: span(lag / SECOND) }),
      !test ? t('backups.untested') : !test.error && t('backups.good', { time: time(test.finished_ms), keys: count(test.keys) })]),
    troubleList(found));
    update(body, windows.length > 0 ? line : failure);
    if (windows.length) pick(chosen ?? windows.at(-1).to.time_ms);
  });
}
