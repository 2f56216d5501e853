// Failover: an open page reports killed nodes and the new leader, and keeps working even if its own node is down.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, control, fill, press, textOf, waitForNoText, waitForPreload, waitForText, withPage } from './browser.mjs';
import { Cluster } from './cluster.mjs';
import * as sample from './sample.mjs';

const cluster = await Cluster.start('failover', { flags: ['--console', 'full'] });
await sample.fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

// Browser errors for a node that is down or has no leader yet.
const expectedErrors = /net::ERR_|status of 50[34]/;

const others = (...ids) => cluster.ids.filter((id) => !ids.includes(id));

test('cluster without a name is shown by its ID, and selected by its endpoints', () => withPage(cluster, '#/users', async (page) => {
  const { cluster_id: id } = (await cluster.requestOk('GET', '/v1/status')).data;
  await waitForText(page, id, `kvorum auth enable --endpoints ${cluster.endpoints}`);
  assert.equal(await page.title(), `${id} · Users · Kvorum`);
}));

test('leader failure and the new leader are reported', async () => {
  const leader = await cluster.leader();
  const [node] = others(leader);
  await withPage(cluster, '', async (page) => {
    await waitForText(page, 'The cluster is healthy', `Node ${leader} is the leader.`, '3 of 3 voters are up. 1 can fail without an outage.');
    await cluster.kill(leader);
    const next = await cluster.leader(leader);
    await waitForText(page, 'The cluster is available, with 1 warning', `Node ${next} is the leader.`, '2 of 3 voters are up.', 'If one more node fails',
      `Node ${leader} at ${cluster.addr(leader)} is not responding. Start it.`, 'the command that `kvorum local` printed', /\sdown\s/);
    assert.match(await page.title(), /with 1 warning/);
    await cluster.restart(leader);
    await waitForText(page, 'The cluster is healthy', `Node ${next} is the leader.`);
    await waitForNoText(page, 'not responding');
  }, { node, expectedErrors });
});

test('page fails over when its node is killed, and fails back', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'The cluster is healthy');
  await allowWriting(page);
  await waitForPreload(page);
  await cluster.kill(1);
  await waitForText(page, /Node 1 is down\. Showing data from node [23]\./, 'The cluster is available, with 1 warning');

  await press(page, 'Keys', 'link');
  await waitForText(page, 'config/');
  await press(page, 'New key');
  await fill(page, 'input[name=name]', 'written/without-node-1');
  await fill(page, 'textarea', 'by the console');
  await press(page, 'Save');
  await waitForText(page, 'Saved', 'by the console');
  assert.equal(await cluster.get('written/without-node-1'), 'by the console');

  for (const [screen, text] of Object.entries({ history: 'Compare with', live: 'Live from node', leases: 'elections/scheduler',
    users: 'Authentication is disabled', backups: 'No archive is configured', load: 'written/' })) {
    await page.evaluate((hash) => location.assign(hash), screen === 'history' ? sample.SCREENS.history[0] : `#/${screen}`);
    await waitForText(page, text, 'Node 1 is down');
  }
  await cluster.restart(1);
  await waitForNoText(page, 'Showing data from');
}, { expectedErrors }));

test('outdated nodes are skipped, and reported if all are outdated', () => withPage(cluster, '#/keys', async (page) => {
  await waitForPreload(page);
  // Simulate an older node by requesting a route or parameter that does not exist.
  const getStatus = (older, path) => page.evaluate(async (origins, unknown) => {
    const [{ get }, { fetch: real }] = [await import('/console/api.js'), window];
    window.fetch = (url, options) => real(origins.includes(new URL(url).origin) ? url.replace('/v1/status?', unknown) : url, options);
    const { data, error } = await get('/v1/status?');
    window.fetch = real;
    return data?.node_id ?? error.message;
  }, older.map((id) => cluster.origin(id)), path);
  assert.equal(await getStatus([1, 2], '/v1/newer'), 3);
  assert.equal(await getStatus([1, 3], '/v1/status?newer=1'), 2);
  assert.match(await getStatus([1, 2, 3], '/v1/newer'), /^The node runs an older version/);
}, { expectedErrors: /net::ERR_|status of (40[04]|50[34])/ }));

test('retried write keeps its stamp, and replaces a stale one only if no attempt was lost', () => withPage(cluster, '#/keys', async (page) => {
  await allowWriting(page);
  await waitForPreload(page);
  // Each outcome replaces the response to one attempt.
  const put = (...sequence) => page.evaluate(async (outcomes) => {
    const [{ request }, { fetch: real }, stamps] = [await import('/console/api.js'), window, []];
    let issued = 0;
    window.fetch = async (url, init) => {
      if (url.endsWith('/v1/stamp')) return Response.json({ stamp: `s${issued += 1}` });
      if (init.method !== 'PUT') return real(url, init);
      stamps.push(init.headers['X-Kvorum-Stamp']);
      const outcome = outcomes.shift();
      if (outcome === 'lost') throw new TypeError('no response');
      return outcome === 'ok' ? Response.json({}) : Response.json({ error: { code: outcome } }, { status: 409 });
    };
    const { error } = await request('PUT', '/v1/kv/stamped', { body: 'v' });
    window.fetch = real;
    return [error?.code ?? 'ok', ...stamps];
  }, sequence);
  assert.deepEqual(await put('lost', 'ok'), ['ok', 's1', 's1']);
  assert.deepEqual(await put('stale_stamp', 'ok'), ['ok', 's1', 's2']);
  assert.deepEqual(await put('lost', 'stale_stamp'), ['lost', 's1', 's1']);
}, { expectedErrors }));

test('404 from a proxy is not shown as an absent key', () => withPage(cluster, '#/keys', async (page) => {
  await waitForPreload(page);
  const [absent, proxied] = await page.evaluate(async () => {
    const [{ readKey }, { fetch: real }] = [await import('/console/value.js'), window];
    const first = await readKey('absent');
    const body = JSON.stringify({ error: { code: 'not_found', message: 'no such upstream' } });
    window.fetch = async (url, options) => (url.includes('/v1/kv/absent') ? new Response(body, { status: 404 }) : real(url, options));
    const second = await readKey('absent');
    window.fetch = real;
    return [first, second];
  });
  assert.deepEqual(absent, { bytes: null, revision: 0 });
  assert.equal(proxied.error.message, 'no such upstream');
}, { expectedErrors: /net::ERR_|status of (404|50[34])/ }));

test('metrics history lists only known gaps', () => withPage(cluster, '#/keys', async (page) => {
  // Each step is two strings of node IDs: those with metrics, and those that were ready.
  const listed = (down, ...samples) => page.evaluate(async (dead, pairs) => {
    const steps = pairs.map(([nodes, ready], at) => ({ time_ms: at + 1, nodes: [...nodes].map(Number), ready: [...ready].map(Number) }));
    const members = [1, 2, 3].map((id) => ({ id, role: 'voter', status: dead.includes(id) ? null : {} }));
    return (await import('/console/screens/cluster.js')).gapsOf({ steps, step_ms: 1 }, members).map(({ level, label, to }) => `${to} ${level} ${label}`);
  }, down, samples);
  assert.deepEqual(await listed([], ['1', '1'], ['12', '12']), [], 'node 2 is new, and node 3 keeps no metrics');
  assert.deepEqual(await listed([3], ['12', '12']), ['1 warn No metrics from node 3']);
  assert.deepEqual(await listed([3], ['12', '12'], ['123', '123'], ['12', '12']), ['3 warn No metrics from node 3']);
  assert.deepEqual(await listed([], ['123', '123'], ['123', ''], ['123', '123']), ['2 warn No node was ready at one check (possibly a leader election)']);
  assert.deepEqual(await listed([], ['123', ''], ['123', '']), ['2 bad No node was ready']);
  assert.deepEqual(await listed([], ['123', ''], ['1', '']), ['1 bad No node was ready', '2 bad Node 1 was not ready · No metrics from nodes 2, 3']);
  assert.deepEqual(await listed([], ['123', '123'], ['1', ''], ['1', ''], ['123', '123']), ['3 bad Node 1 was not ready · No metrics from nodes 2, 3']);
  assert.deepEqual(await listed([], ['1', ''], ['1', '']), ['2 warn Node 1 was not ready'], 'nodes 2 and 3 keep no metrics');
}, { expectedErrors }));

test('quorum loss is reported with recovery steps, as is the loss of all nodes', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'The cluster is healthy');
  await waitForPreload(page);
  await cluster.kill(2);
  await cluster.kill(3);
  await waitForText(page, 'The cluster is unavailable', 'No quorum: 1 of 3 voters is up, 2 are required.', 'If that does not help');
  assert.equal((await textOf(page)).match(/\d of \d/g).length, 1, 'the count is shown once');
  await cluster.kill(1);
  await waitForText(page, 'No node is responding', 'As of', 'Node 1 is not responding');
  await control(page, 'link', 'Open node 2').wait();
  await Promise.all([1, 2, 3].map((id) => cluster.restart(id)));
  await waitForText(page, 'The cluster is healthy');
  await waitForNoText(page, 'not responding');
}, { expectedErrors }));
