// A cluster that is set up as the manual says, with TLS, a secret, users and a port for peers, in a browser that trusts its
// authority: the page opens, outlives its node, keeps the last hour, and shows what is left without a majority.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { closeBrowser, faults, go, isReady, logIn, misses, sees, textOf, visit } from './browser.mjs';
import { Cluster, WORK, until } from './cluster.mjs';
import * as sample from './sample.mjs';

const cluster = await Cluster.start('outage', { isSecure: true, flags: ['--bcrypt-cost', '4'] });
await sample.fill(cluster);
await cluster.must('DELETE', '/v1/kv/sessions/last-cleanup');
await sample.administer(cluster);

after(closeBrowser);
after(() => cluster.stop());

const expects = /net::ERR_CONNECTION|net::ERR_(EMPTY|SOCKET)|status of (40[13]|50[34])/;

// Chromium keeps the authorities that it trusts in the home folder.
process.env.HOME = join(WORK, 'home');
const trusted = join(process.env.HOME, '.pki/nssdb');
mkdirSync(trusted, { recursive: true });

const steps = async () => (await cluster.must('GET', '/v1/metrics/history')).data.steps;
const step = (what, nodes, since = 0) => until(what, async () =>
  (await steps()).find((one) => one.time_ms > since && `${one.nodes}` === nodes));

test('the page opens once the browser trusts the authority', async () => {
  await assert.rejects(visit(cluster, '', () => {}), /ERR_CERT_AUTHORITY_INVALID/);
  await closeBrowser();
  execFileSync('certutil', ['-d', `sql:${trusted}`, '-A', '-t', 'C,,', '-n', 'Kvorum', '-i', cluster.authority]);
  await visit(cluster, '', async (page) => {
    await sees(page, 'Log in to see this cluster.');
    await logIn(page, ...sample.LOGIN);
    await sees(page, 'The cluster is healthy', 'certificate: ');
  }, { expects });
});

test('the page outlives its node, which gets its last hour back from the others', () => visit(cluster, '', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await isReady(page);
  await until('the writes are in a step', async () => {
    await cluster.put('written', 'now');
    return (await steps()).some(({ nodes, writes, write_us: times }) => nodes.length === 3 && writes > 0 && times);
  });
  const killed = Date.now();
  await cluster.kill(1);
  await sees(page, /Node 1 is down\. Showing data from node [23]\./, 'If one more node fails, the cluster stops.');
  await step('a step lacks node 1', '2,3', killed);
  await sees(page, 'No figures from node 1');

  await cluster.restart(1);
  // The node has forgotten the login, and the others have not.
  await misses(page, 'Node 1 is down', 'no response');
  const statuses = await page.evaluate(async () => {
    const { call, get, session } = await import('/console/api.js');
    const asked = await get('/v1/status', { at: session.home });
    Object.assign(session, { at: session.home, writing: true });
    // Not safe to repeat blindly. A node that knows the login refuses it because the console is read-only.
    const change = await call('POST', '/v1/leases', { body: { ttl: 60 } });
    return [asked.status, change.status];
  });
  assert.deepEqual(statuses, [401, 403]);
  await page.reload();
  await sees(page, 'The cluster is healthy', 'Log out root', /Showing data from node [23]/);
  assert.doesNotMatch(await textOf(page), /Your session has ended|is down/);

  await page.evaluate(() => sessionStorage.clear());
  await page.reload();
  await logIn(page, ...sample.LOGIN);
  await sees(page, 'The cluster is healthy', 'No figures from node 1');
  const own = await page.evaluate(async () => (await (await import('/console/api.js')).get('/v1/metrics/history', { at: location.origin })).data.steps);
  assert.ok(own.some(({ time_ms: ms, nodes }) => ms < killed && nodes.includes(1)), 'node 1 has its own past');
  assert.match(await textOf(page, '.chart .scale'), /^[\d.]+\n[\d.]+\n0$/);
  assert.match(await textOf(page, '.chart .axis'), /^\d\d:\d\d/);
  assert.match(await page.$eval('.chart .line-0', (line) => line.getAttribute('d')), /^M0\.0 /, 'the figures begin at the left edge');
  assert.ok(await page.$('.chart .gap.warn'));
  assert.deepEqual(await faults(page), []);
}, { expects }));

test('without a majority a user logs in, and every screen shows what the node has', async () => {
  await cluster.kill(2);
  await cluster.kill(3);
  // A token of before the node's restart, which it can't ask anybody about.
  const before = "sessionStorage.getItem('token') ?? sessionStorage.setItem('token', 'forgotten.1')";
  await visit(cluster, '#/keys/config/flags', async (page) => {
    await sees(page, 'Your session has ended.');
    await logIn(page, ...sample.LOGIN);
    const stale = 'Node 1 cannot reach a majority. You are seeing its own copy of the data, which may be out of date.';
    for (const place of ['keys', 'history', 'leases', 'users']) {
      await go(page, sample.SCREENS[place][0]);
      await sees(page, stale, ...sample.SCREENS[place].slice(1));
    }
    assert.deepEqual(await faults(page), []);
    for (const [place, words] of Object.entries({ history: 'sessions/last-cleanup', live: 'See what changed in the last hour',
      backups: 'learn whether other nodes have archive_url', load: 'config/checkout/', cluster: 'Node 1 was not ready · No figures from nodes 2, 3' })) {
      await go(page, `#/${place}`);
      await sees(page, words);
    }
    assert.equal(await page.$eval('h1', (node) => `${node.innerText} ${getComputedStyle(node).color}`), 'The cluster is unavailable rgb(179, 38, 30)');
    assert.ok((await page.$eval('details', (node) => node.textContent)).includes(`--endpoints ${cluster.addr(1)}`), 'not the port for peers');
    assert.doesNotMatch(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage])), /Basic/);

    await go(page, '#/keys/written');
    await sees(page, stale);
    await cluster.restart(2);
    await misses(page, 'cannot reach a majority');
  }, { expects, before });
});
