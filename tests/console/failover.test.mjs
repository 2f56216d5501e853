// An open page while nodes are killed: it tells so, names the next leader, and works on, also when its own node is down.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, control, fill, isReady, misses, press, sees, textOf, visit } from './browser.mjs';
import { Cluster } from './cluster.mjs';
import * as sample from './sample.mjs';

const cluster = await Cluster.start('failover', { flags: ['--console', 'full'] });
await sample.fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

// A browser says this of a node that is down, or has no leader yet.
const expects = /net::ERR_|status of 50[34]/;

const others = (...ids) => cluster.ids.filter((id) => !ids.includes(id));

test('a killed leader is told, and who leads then', async () => {
  const leader = await cluster.leader();
  const [node] = others(leader);
  await visit(cluster, '', async (page) => {
    await sees(page, 'The cluster is healthy', `Node ${leader} leads.`, '3 of 3 voters are up. 1 can fail without an outage.');
    await cluster.kill(leader);
    const next = await cluster.leader(leader);
    await sees(page, 'The cluster works, with 1 warning', `Node ${next} leads.`, '2 of 3 voters are up.', 'If one more node fails',
      `Node ${leader} at ${cluster.addr(leader)} is not responding. Start it.`, 'systemctl start kvorum', 'no response');
    assert.match(await page.title(), /with 1 warning/);
    await cluster.restart(leader);
    await sees(page, 'The cluster is healthy', `Node ${next} leads.`);
    await misses(page, 'no response');
  }, { node, expects });
});

test('the page works on when the node that has served it is killed, and comes back to it', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  await allowWriting(page);
  await isReady(page);
  await cluster.kill(1);
  await sees(page, /Node 1 is down\. Showing data from node [23]\./, 'The cluster works, with 1 warning');

  await press(page, 'Keys', 'link');
  await sees(page, 'config/');
  await press(page, 'New key');
  await fill(page, 'input[name=name]', 'written/without-node-1');
  await fill(page, 'textarea', 'by the console');
  await press(page, 'Save');
  await sees(page, 'Saved', 'by the console');
  assert.equal(await cluster.get('written/without-node-1'), 'by the console');

  for (const [place, words] of Object.entries({ history: 'Compare with', live: 'Live from node', leases: 'elections/scheduler',
    users: 'Nobody has to log in', backups: 'There is no archive', load: 'written/' })) {
    await page.evaluate((hash) => location.assign(hash), place === 'history' ? sample.SCREENS.history[0] : `#/${place}`);
    await sees(page, words, 'Node 1 is down');
  }
  await cluster.restart(1);
  await misses(page, 'Showing data from');
}, { expects }));

test('a node of an older release is passed over, and named as such if all are', () => visit(cluster, '#/keys', async (page) => {
  await isReady(page);
  // Nodes answer as older ones do when they are asked for something that they do not know.
  const ask = (older, path) => page.evaluate(async (origins, unknown) => {
    const [{ get }, { fetch: real }] = [await import('/console/api.js'), window];
    window.fetch = (url, given) => real(origins.includes(new URL(url).origin) ? url.replace('/v1/status?', unknown) : url, given);
    const { data, error } = await get('/v1/status?');
    window.fetch = real;
    return data?.node_id ?? error.message;
  }, older.map((id) => cluster.origin(id)), path);
  assert.equal(await ask([1, 2], '/v1/newer'), 3);
  assert.equal(await ask([1, 3], '/v1/status?newer=1'), 2);
  assert.match(await ask([1, 2, 3], '/v1/newer'), /^The node runs an older release/);
}, { expects: /net::ERR_|status of (40[04]|50[34])/ }));

test('a retried write keeps its stamp, and a stale one is replaced only if no attempt was lost', () => visit(cluster, '#/keys', async (page) => {
  await allowWriting(page);
  await isReady(page);
  // Each fate replaces the response to one attempt.
  const put = (...given) => page.evaluate(async (fates) => {
    const [{ call }, { fetch: real }, stamps] = [await import('/console/api.js'), window, []];
    let issued = 0;
    window.fetch = async (url, request) => {
      if (url.endsWith('/v1/stamp')) return Response.json({ stamp: `s${issued += 1}` });
      if (request.method !== 'PUT') return real(url, request);
      stamps.push(request.headers['X-Kvorum-Stamp']);
      const fate = fates.shift();
      if (fate === 'lost') throw new TypeError('no response');
      return fate === 'ok' ? Response.json({}) : Response.json({ error: { code: fate } }, { status: 409 });
    };
    const { error } = await call('PUT', '/v1/kv/stamped', { body: 'v' });
    window.fetch = real;
    return [error?.code ?? 'ok', ...stamps];
  }, given);
  assert.deepEqual(await put('lost', 'ok'), ['ok', 's1', 's1']);
  assert.deepEqual(await put('stale_stamp', 'ok'), ['ok', 's1', 's2']);
  assert.deepEqual(await put('lost', 'stale_stamp'), ['lost', 's1', 's1']);
}, { expects }));

test('a 404 of a proxy is not shown as an absent key', () => visit(cluster, '#/keys', async (page) => {
  await isReady(page);
  const [absent, proxied] = await page.evaluate(async () => {
    const [{ readKey }, { fetch: real }] = [await import('/console/value.js'), window];
    const first = await readKey('absent');
    const body = JSON.stringify({ error: { code: 'not_found', message: 'no such upstream' } });
    window.fetch = async (url, given) => (url.includes('/v1/kv/absent') ? new Response(body, { status: 404 }) : real(url, given));
    const second = await readKey('absent');
    window.fetch = real;
    return [first, second];
  });
  assert.deepEqual(absent, { bytes: null, revision: 0 });
  assert.equal(proxied.error.message, 'no such upstream');
}, { expects: /net::ERR_|status of (404|50[34])/ }));

test('the last hour lists only what is known', () => visit(cluster, '#/keys', async (page) => {
  // A step is the nodes with figures and those that were ready, by their digits.
  const listed = (down, ...given) => page.evaluate(async (dead, pairs) => {
    const steps = pairs.map(([nodes, ready], at) => ({ time_ms: at + 1, nodes: [...nodes].map(Number), ready: [...ready].map(Number) }));
    const members = [1, 2, 3].map((id) => ({ id, role: 'voter', status: dead.includes(id) ? null : {} }));
    return (await import('/console/screens/cluster.js')).gapsOf({ steps, step_ms: 1 }, members).map(({ level, words, to }) => `${to} ${level} ${words}`);
  }, down, given);
  assert.deepEqual(await listed([], ['1', '1'], ['12', '12']), [], 'node 2 is new, and node 3 keeps no figures');
  assert.deepEqual(await listed([3], ['12', '12']), ['1 warn No figures from node 3']);
  assert.deepEqual(await listed([3], ['12', '12'], ['123', '123'], ['12', '12']), ['3 warn No figures from node 3']);
  assert.deepEqual(await listed([], ['123', '123'], ['123', ''], ['123', '123']), ['2 warn No node was ready at one check, as in a leader change']);
  assert.deepEqual(await listed([], ['123', ''], ['123', '']), ['2 bad No node was ready']);
  assert.deepEqual(await listed([], ['123', ''], ['1', '']), ['1 bad No node was ready', '2 warn Node 1 was not ready · No figures from nodes 2, 3']);
}, { expects }));

test('a cluster without a majority is told with the way out, and so is one without any node', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  await isReady(page);
  await cluster.kill(2);
  await cluster.kill(3);
  await sees(page, 'The cluster is unavailable', 'No majority: 1 of 3 voters is up, 2 are needed.', 'If that does not help');
  assert.equal((await textOf(page)).match(/\d of \d/g).length, 1, 'the count is given once');
  await cluster.kill(1);
  await sees(page, 'No node is responding', 'As of', 'Node 1 is not responding');
  await control(page, 'link', 'Open node 2').wait();
  await Promise.all([1, 2, 3].map((id) => cluster.restart(id)));
  await sees(page, 'The cluster is healthy');
  await misses(page, 'not responding');
}, { expects }));
