// Read-only mode: the console offers no writes, and the nodes reject any that a page attempts.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { after, test } from 'node:test';

import { SCREEN_NAMES, closeBrowser, go, press, textOf, waitForText, withPage } from './browser.mjs';
import { BINARY, Cluster } from './cluster.mjs';
import { SCREENS, fill } from './sample.mjs';

const cluster = await Cluster.start('read-only', { size: 1, flags: ['--console', 'read-only'] });
await fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

test('read-only console offers no writes', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'The cluster is healthy', 'Read-only');
  await press(page, 'Read-only');
  await waitForText(page, 'To enable editing, start all nodes with --console full');
  for (const screen of SCREEN_NAMES) {
    await go(page, SCREENS[screen][0]);
    await waitForText(page, { users: 'Authentication is disabled', backups: 'No archive is configured', live: 'Live from node' }[screen] ?? SCREENS[screen][1]);
    const offered = await page.$$eval('button', (all) => all.map((node) => node.title || node.innerText));
    assert.deepEqual(offered.filter((label) => /edit|new|delete|revoke|restore this|save|grant/i.test(label) && !/^Show/.test(label)), []);
  }
}));

test('read-only console shows the undo command', () => withPage(cluster, '#/keys', async (page) => {
  await cluster.requestOk('POST', '/v1/txn', { then: [{ delete: { prefix: '/registry/pods/' } }] });
  await cluster.put('/registry/pods/newer', 'stays');
  await go(page, '#/history');
  await press(page, 'Review and undo', 'link');
  await waitForText(page, 'This console is read-only. To undo here, start the nodes with --console full. Or run:');
  const command = await textOf(page, '.code pre');
  execFileSync('sh', ['-c', `${command.replace(/^kvorum/, '"$0"')} --yes`, BINARY], { stdio: 'pipe' });
  assert.equal((await cluster.requestOk('GET', '/v1/kv?prefix=/registry/pods/&count_only=true')).data.count, 6);
}));

test('nodes reject writes from a read-only page', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'Read-only');
  const errors = await page.evaluate(async () => {
    const { request, session } = await import('/console/api.js');
    session.writing = true;
    const viaApi = await request('PUT', '/v1/kv/config/flags', { body: new TextEncoder().encode('x') });
    // Bypass the console's client, as an injected script would.
    const direct = await fetch('/v1/kv/config/flags', { method: 'PUT', body: 'x' });
    const viaEtcd = await fetch('/v3/kv/put', { method: 'POST', body: '{"key":"YQ==","value":"YQ=="}' });
    return [viaApi.error.code, direct.status, viaEtcd.status];
  });
  assert.deepEqual(errors, ['read_only', 403, 403]);
  assert.match(await cluster.get('config/flags'), /"banner":true/);
}, { expectedErrors: /status of 403/ }));
