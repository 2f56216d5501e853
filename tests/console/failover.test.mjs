// An open page while nodes are killed: it tells so, names the next leader, and works on, also when its own node is down.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, control, fill, isReady, misses, press, sees, visit } from './browser.mjs';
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
    await sees(page, 'The cluster is healthy', `Node ${leader} leads.`, '3 of 3 voters respond. 1 more can fail.');
    await cluster.kill(leader);
    const next = await cluster.leader(leader);
    await sees(page, 'The cluster works, with 1 warning', `Node ${next} has led since`, '2 of 3 voters respond.', 'If one more node fails',
      `Node ${leader} at ${cluster.addr(leader)} is not responding. Start it.`, 'systemctl start kvorum', 'no response');
    assert.match(await page.title(), /with 1 warning/);
    await cluster.restart(leader);
    await sees(page, 'The cluster is healthy', `Node ${next} has led since`);
    await misses(page, 'no response');
  }, { node, expects });
});

test('the page works on when the node that has served it is killed, and comes back to it', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  await allowWriting(page);
  await isReady(page);
  await cluster.kill(1);
  await sees(page, /Node 1 is not available, so node [23] answers\./, 'The cluster works, with 1 warning');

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
    await sees(page, words, 'Node 1 is not available');
  }
  await cluster.restart(1);
  await misses(page, 'Node 1 is not available');
}, { expects }));

test('a cluster without a majority is told with the way out, and so is one without any node', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  await isReady(page);
  await cluster.kill(2);
  await cluster.kill(3);
  await sees(page, 'The cluster is unavailable', 'Only 1 of 2 needed voters responds', 'If that does not help');
  await cluster.kill(1);
  await sees(page, 'No node is responding', 'As of', 'Node 1 is not responding');
  await control(page, 'link', 'Open node 2').wait();
  await Promise.all([1, 2, 3].map((id) => cluster.restart(id)));
  await sees(page, 'The cluster is healthy');
  await misses(page, 'not responding');
}, { expects }));
