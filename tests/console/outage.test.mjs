// A production-style cluster (TLS, cluster secret, users, peer ports) in a browser that trusts its CA. The page
// survives its node, keeps the metrics history, and shows local data without a quorum.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { a11yViolations, closeBrowser, go, logIn, textOf, waitForNoText, waitForPreload, waitForText, withPage } from './browser.mjs';
import { Cluster, WORK, waitFor } from './cluster.mjs';
import * as sample from './sample.mjs';

const cluster = await Cluster.start('outage', { isSecure: true, clusterName: 'prod', flags: ['--bcrypt-cost', '4'] });
await sample.fill(cluster);
await cluster.requestOk('DELETE', '/v1/kv/sessions/last-cleanup');
await sample.enableAuth(cluster);

after(closeBrowser);
after(() => cluster.stop());

const expectedErrors = /net::ERR_CONNECTION|net::ERR_(EMPTY|SOCKET)|status of (40[13]|50[34])/;

// Chromium stores trusted CAs in the home directory.
process.env.HOME = join(WORK, 'home');
const trusted = join(process.env.HOME, '.pki/nssdb');
mkdirSync(trusted, { recursive: true });

const steps = async () => (await cluster.requestOk('GET', '/v1/metrics/history')).data.steps;
const step = (what, nodes, since = 0) => waitFor(what, async () =>
  (await steps()).find((one) => one.time_ms > since && `${one.nodes}` === nodes));

test('page opens once the browser trusts the CA', async () => {
  await assert.rejects(withPage(cluster, '', () => {}), /ERR_CERT_AUTHORITY_INVALID/);
  await closeBrowser();
  execFileSync('certutil', ['-d', `sql:${trusted}`, '-A', '-t', 'C,,', '-n', 'Kvorum', '-i', cluster.caFile]);
  await withPage(cluster, '', async (page) => {
    await waitForText(page, 'Log in to view this cluster.');
    await logIn(page, ...sample.LOGIN);
    await waitForText(page, 'The cluster is healthy', 'certificate: ');
  }, { expectedErrors });
});

test('page survives its node, which recovers its metrics history from its peers', () => withPage(cluster, '', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await waitForPreload(page);
  await waitFor('the writes are in a step', async () => {
    await cluster.put('written', 'now');
    return (await steps()).some(({ nodes, writes, write_us: times }) => nodes.length === 3 && writes > 0 && times);
  });
  const killed = Date.now();
  await cluster.kill(1);
  await waitForText(page, /Node 1 is down\. Showing data from node [23]\./, 'If one more node fails, the cluster loses quorum.');
  await waitForText(page, `Node 1 (kv1) at ${cluster.addr(1)} is not responding.`, new RegExp(`1 · kv1\\s+${cluster.addr(1)}\\s+down`));
  const advice = await page.$eval('details', (node) => node.textContent);
  assert.ok(advice.includes('kvorum setup --nodes NAME=NEW-HOST --remove kv1'), advice);
  assert.ok(advice.includes(`kvorum member replace 1 ${cluster.addr(4).replace('127.0.0.1', 'NEW-HOST')} --context prod`), 'the command uses the peer port');
  await step('a step lacks node 1', '2,3', killed);
  await waitForText(page, 'No metrics from node 1');

  await cluster.restart(1);
  // The restarted node accepts the token from before.
  await waitForNoText(page, 'Node 1 is down', 'not responding');
  const statuses = await page.evaluate(async () => {
    const { request, get, session } = await import('/console/api.js');
    const status = await get('/v1/status', { at: session.home });
    Object.assign(session, { at: session.home, writing: true });
    // A node that knows the token rejects this because the console is read-only.
    const change = await request('POST', '/v1/leases', { body: { ttl: 60 } });
    return [status.status, change.status];
  });
  assert.deepEqual(statuses, [200, 403]);
  await page.reload();
  await waitForText(page, 'The cluster is healthy', 'Log out root');
  assert.doesNotMatch(await textOf(page), /Your session has expired|is down|Showing data from/);

  await page.evaluate(() => sessionStorage.clear());
  await page.reload();
  await logIn(page, ...sample.LOGIN);
  await waitForText(page, 'The cluster is healthy', 'No metrics from node 1');
  const localSteps = await page.evaluate(async () => (await (await import('/console/api.js')).get('/v1/metrics/history', { at: location.origin })).data.steps);
  assert.ok(localSteps.some(({ time_ms: ms, nodes }) => ms < killed && nodes.includes(1)), 'node 1 has recovered its own history');
  assert.match(await textOf(page, '.chart .scale'), /^[\d.]+\n[\d.]+\n0$/);
  assert.match(await textOf(page, '.chart .axis'), /^\d\d:\d\d/);
  assert.match(await page.$eval('.chart .line-0', (line) => line.getAttribute('d')), /^M0\.0 /, 'the metrics start at the left edge');
  assert.ok(await page.$('.chart .gap.warn'));
  assert.deepEqual(await a11yViolations(page), []);
}, { expectedErrors }));

test('login works without a quorum, and every screen shows local data', async () => {
  await cluster.kill(2);
  await cluster.kill(3);
  // A token of root's that the node does not know. It either rejects it, or needs a quorum to decide.
  const before = "sessionStorage.getItem('token') ?? Object.assign(sessionStorage, { token: 'unknown.1', user: 'root' })";
  await withPage(cluster, '#/keys/config/flags', async (page) => {
    await waitForText(page, /Your session has expired|No node can check your login/);
    await logIn(page, ...sample.LOGIN);
    const stale = 'Node 1 cannot reach a quorum. Showing its local data, which may be stale.';
    for (const screen of ['keys', 'history', 'leases', 'users']) {
      await go(page, sample.SCREENS[screen][0]);
      await waitForText(page, stale, ...sample.SCREENS[screen].slice(1));
    }
    assert.deepEqual(await a11yViolations(page), []);
    for (const [screen, text] of Object.entries({ history: 'sessions/last-cleanup', live: 'See what changed in the last hour',
      backups: 'learn whether other nodes have archive_url', load: 'config/checkout/', cluster: 'Node 1 was not ready · No metrics from nodes 2, 3' })) {
      await go(page, `#/${screen}`);
      await waitForText(page, text);
    }
    assert.equal(await page.$eval('h1', (node) => `${node.innerText} ${getComputedStyle(node).color}`), 'The cluster is unavailable rgb(179, 38, 30)');
    assert.ok((await page.$eval('details', (node) => node.textContent)).includes(`--context prod --endpoints ${cluster.addr(1)}`), 'the command uses the client port');
    assert.match(await page.$eval('details', (node) => node.textContent), /\(this is a dry run\):\nkvorum recover --data-dir DIR +#.*$/);
    assert.doesNotMatch(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage])), /Basic/);

    await go(page, '#/keys/written');
    await waitForText(page, stale);
    await cluster.restart(2);
    await waitForNoText(page, 'cannot reach a quorum');
  }, { expectedErrors, before });
});
