// The Leases, Backups and Load screens, and priorities and learners on the Cluster screen.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { existsSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, go, press, textOf, waitForText, withPage } from './browser.mjs';
import { BINARY, Cluster, WORK, waitFor } from './cluster.mjs';
import * as sample from './sample.mjs';

const archive = join(WORK, 'operations archive');
const cluster = await Cluster.start('operations', {
  flags: ['--console', 'full', '--archive-url', archive, '--archive-interval', '1s', '--slow-request', '1ms'],
});
await sample.fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

// Chooses the time that the Backups screen shows, so that it stops following the archive.
const pickShownTime = (page) => page.$eval('[type=datetime-local]', (input) => input.dispatchEvent(new Event('change')));

test('locks list holders and waiters, and revoking the lease releases them', () => withPage(cluster, '#/leases', async (page) => {
  await waitForText(page, 'Locks and elections', 'locks/nightly-report', 'scheduler-a');
  const row = () => page.$$eval('tr', (rows) => rows.find(({ innerText }) => innerText.startsWith('elections/scheduler')).innerText);
  assert.match(await row(), /scheduler-a[^]*scheduler-b[^]*scheduler-c/);
  await allowWriting(page);
  const { data: { items } } = await cluster.requestOk('GET', '/v1/kv?prefix=elections/scheduler/');
  const { lease } = items.find(({ value }) => value === 'scheduler-a');
  await press(page, `Revoke lease ${lease}?`);
  await waitForText(page, 'These keys will be deleted with it:', `elections/scheduler/${lease.toString(16)}`, 'This releases elections/scheduler.');
  await page.locator('dialog button.bad').click();
  await waitForText(page, `Lease ${lease} revoked`);
  await waitFor('the next waiter holds the lock', async () => !(await row()).includes('scheduler-a') && /scheduler-b[^]*scheduler-c/.test(await row()));
  assert.equal((await cluster.request('GET', `/v1/leases/${lease}`)).status, 404);
}));

test('displayed command restores the selected point in time', () => withPage(cluster, '#/backups', async (page) => {
  await waitFor('the archive covers an idle period', async () => {
    const { windows, latest_restorable_ms: last } = (await cluster.requestOk('GET', '/v1/backup/status')).data;
    return windows.length > 0 && last > windows.at(-1).to.time_ms + 2_000;
  });
  await page.emulateTimezone('Asia/Kolkata');
  await page.reload();
  await waitForText(page, 'can be restored', `${archive} is`, /No test restore yet|The test restore at .* succeeded/);
  const to = await page.$eval('.plot .area', (area) => Number(/H([\d.]+)/.exec(area.getAttribute('d'))[1]));
  assert.ok(to > 500, `the idle period is restorable: ${to} of 600`);
  await pickShownTime(page);
  const [command] = await page.$$eval('.code pre', (all) => all.map(({ innerText }) => innerText));
  assert.match(command, /^kvorum restore --from .* --at '\d{4}-[^']*\+05:30'/s);
  const [written] = /(?<=--at ')[^.+]*/.exec(command);
  await waitForText(page, `since ${written.slice(11)}, so the commands use that time`);
  const dir = join(WORK, 'restored');
  const script = command.replace('/var/lib/kvorum', dir).replace(/^kvorum/, '"$0"');
  execFileSync('sh', ['-c', script, BINARY], { stdio: 'pipe', encoding: 'utf8' });
  assert.ok(existsSync(dir));
  assert.match(await textOf(page), /kvorum undo PREFIX --since '\d{4}-/);
}));

test('displayed undo command uses the archive only once the history is compacted', async () => {
  const archived = ({ data: { revision } }) => waitFor(`the archive covers an idle period after revision ${revision}`, async () => {
    const { windows, latest_restorable_ms: last } = (await cluster.requestOk('GET', '/v1/backup/status')).data;
    const end = windows.at(-1)?.to;
    return end?.revision >= revision && last > end.time_ms + 2_000;
  });
  await archived(await cluster.put('compacted/key', 'old'));
  await withPage(cluster, '#/backups', async (page) => {
    await waitForText(page, 'kvorum undo PREFIX --since');
    await pickShownTime(page);
    const deletion = await cluster.requestOk('DELETE', '/v1/kv/compacted/key');
    await cluster.requestOk('POST', '/v1/compact', { revision: deletion.data.revision });
    await archived(deletion);
    await waitForText(page, 'kvorum undo PREFIX --archive');
    const command = await page.$$eval('.code pre', (all) => all.at(-1).innerText);
    execFileSync('sh', ['-c', command.replace('kvorum undo PREFIX', '"$0" undo compacted/ --yes'), BINARY],
      { stdio: 'pipe', encoding: 'utf8', env: { ...process.env, XDG_STATE_HOME: WORK } });
    assert.equal(await cluster.get('compacted/key'), 'old');
  });
});

test('load sums requests by prefix across nodes', async () => {
  const requests = { 'load/a/': [40, 3], 'load/b/': [0, 25] };
  for (const [prefix, [reads, writes]] of Object.entries(requests)) {
    for (let at = 0; at < writes; at += 1) await fetch(`http://${cluster.addr(1 + (at % 3))}/v1/kv/${prefix}x`, { method: 'PUT', body: 'x' });
    for (let at = 0; at < reads; at += 1) await fetch(`http://${cluster.addr(1 + (at % 3))}/v1/kv/${prefix}x`);
  }
  await withPage(cluster, '#/load', async (page) => {
    await waitForText(page, 'from 3 of 3 nodes', 'Node 1 has been counting since it started at', 'load/a/', 'load/b/');
    const sums = async () => Object.fromEntries(await page.$$eval('.heat li', (rows) => rows.map((row) => row.innerText.split('\n'))));
    const check = async (kind, a, b) => {
      await press(page, kind);
      await waitFor(`${kind} are counted`, async () => {
        const found = await sums();
        return found['load/a/'] === a && found['load/b/'] === b;
      });
    };
    await check('Both', '43', '25');
    await check('Reads', '40', undefined);
    await check('Writes', '3', '25');
    await page.locator('.heat button[title="load/b/"]').click();
    await waitForText(page, 'Key prefix');
    await waitFor('the tree shows the prefix', () => page.$eval('[type=search]', ({ value }) => value === 'load/b/'));
  });
});

test('slow requests of all nodes are listed with their longest stage', () => withPage(cluster, '#/load', async (page) => {
  await waitForText(page, 'Recent requests that took longer than 1 ms, from 3 of 3 nodes.');
  const then = [{ get: { prefix: '' } }, { get: { prefix: 'slow/' } }, { put: { key: 'large', value: 'x'.repeat(2 ** 20) } }];
  await cluster.requestOk('POST', '/v1/txn', { then });
  await waitForText(page, /txn\s+All keys\s+prefix slow\/\s+large/);
  // Large values make the writes slow on any disk.
  for (const id of cluster.ids) await fetch(`${cluster.origin(id)}/v1/kv/slow/${id}`, { method: 'PUT', body: 'x'.repeat(2 ** 20) });
  await waitForText(page, ...cluster.ids.map((id) => new RegExp(`Node ${id}\\s+put\\s+slow/${id}\\s+127.0.0.1:\\d+\\s+[\\d.]+ (ms|sec)\\s+\\d+% \\w+: \\w+`)));
  assert.match(await page.$eval('.stack', ({ ariaLabel }) => ariaLabel), /\w+: [\d.]+ ms/);
}));

test('leader without archive_url is reported on both screens, on every node', async () => {
  await cluster.kill(3);
  await cluster.restart(3, ['--console', 'full']);
  await waitFor('node 3 leads', async () => (await cluster.request('POST', '/v1/leader/transfer', { to: 3 })).data?.leader_id === 3);
  const findings = [
    'Continuous backup has stopped: node 3 is the leader and has no archive_url',
    `archive_url differs between nodes: ${archive} on nodes 1, 2; unset on node 3`,
  ];
  for (const node of [1, 3]) {
    await withPage(cluster, '', async (page) => {
      await waitForText(page, 'needs attention', ...findings);
      await go(page, '#/backups');
      await waitForText(page, 'The backup needs attention', ...findings);
    }, { node });
  }
});

test('cluster screen shows unequal priorities, why the preferred node does not lead, and the lag of learners', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'Node 3 is the leader');
  assert.doesNotMatch(await textOf(page), /leader priority|sec behind/);
  await cluster.kill(2);
  await cluster.restart(2, ['--leader-priority', '5']);
  await cluster.requestOk('POST', '/v1/leader/transfer', { to: 3 });
  await waitForText(page, 'leader priority 5', 'leader priority 1', /Leader priority: .*node 2/);
  await cluster.requestOk('DELETE', '/v1/members/2');
  await cluster.requestOk('POST', '/v1/members', { id: 2, addr: cluster.addr(2) });
  await waitForText(page, /standby[^]*0 sec behind/);
  await cluster.kill(2);
  await waitForText(page, /down\s*standby/);
}, { expectedErrors: /ERR_CONNECTION_(REFUSED|RESET)/ }));
