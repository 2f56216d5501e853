// A console that may only read: it offers no change, and the nodes refuse those that a page tries all the same.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { after, test } from 'node:test';

import { PLACES, closeBrowser, go, press, sees, textOf, visit } from './browser.mjs';
import { BINARY, Cluster } from './cluster.mjs';
import { SCREENS, fill } from './sample.mjs';

const cluster = await Cluster.start('read-only', { size: 1, flags: ['--console', 'read-only'] });
await fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

test('a console that may only read offers no change', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy', 'Read-only');
  await press(page, 'Read-only');
  await sees(page, 'To write here, start all nodes with --console full');
  for (const place of PLACES) {
    await go(page, SCREENS[place][0]);
    await sees(page, { users: 'Nobody has to log in', backups: 'There is no archive', live: 'Live from node' }[place] ?? SCREENS[place][1]);
    const offered = await page.$$eval('button', (all) => all.map((node) => node.title || node.innerText));
    assert.deepEqual(offered.filter((words) => /edit|new|delete|revoke|restore this|save|grant/i.test(words) && !/^Show/.test(words)), []);
  }
}));

test('a console that may only read shows the command that undoes a deletion', () => visit(cluster, '#/keys', async (page) => {
  await cluster.must('POST', '/v1/txn', { then: [{ delete: { prefix: '/registry/pods/' } }] });
  await cluster.put('/registry/pods/newer', 'stays');
  await go(page, '#/history');
  await press(page, 'Review and undo', 'link');
  await sees(page, 'This console is read-only. To undo here, start the nodes with --console full. Or run:');
  const command = await textOf(page, '.code pre');
  execFileSync('sh', ['-c', `${command.replace(/^kvorum/, '"$0"')} --yes --endpoints ${cluster.endpoints}`, BINARY], { stdio: 'pipe' });
  assert.equal((await cluster.must('GET', '/v1/kv?prefix=/registry/pods/&count_only=true')).data.count, 6);
}));

test('nodes refuse what a read-only page writes all the same', () => visit(cluster, '', async (page) => {
  await sees(page, 'Read-only');
  const errors = await page.evaluate(async () => {
    const { call, session } = await import('/console/api.js');
    session.writing = true;
    const told = await call('PUT', '/v1/kv/config/flags', { body: new TextEncoder().encode('x') });
    // Without the console's help, as a script would that has got into the page.
    const bare = await fetch('/v1/kv/config/flags', { method: 'PUT', body: 'x' });
    const etcds = await fetch('/v3/kv/put', { method: 'POST', body: '{"key":"YQ==","value":"YQ=="}' });
    return [told.error.code, bare.status, etcds.status];
  });
  assert.deepEqual(errors, ['read_only', 403, 403]);
  assert.match(await cluster.get('config/flags'), /"banner":true/);
}, { expects: /status of 403/ }));
