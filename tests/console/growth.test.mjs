// Memory leaks in a long-lived page. The page's clock is accelerated, so that hours pass in seconds.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { SCREEN_NAMES, closeBrowser, go, recordMetric, waitForText, withPage } from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';
import * as sample from './sample.mjs';

const cluster = await Cluster.start('growth', { size: 1, flags: ['--console', 'full'] });
await sample.fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

// Makes an hour pass in a few seconds.
const fastClock = `{
  const [start, now, later, speed] = [Date.now(), Date.now, setTimeout, 1_000];
  Date.now = () => start + speed * (now() - start);
  window.setTimeout = (callback, ms, ...args) => later(callback, ms / speed, ...args);
  const { fetch } = window;
  window.requests = 0;
  window.fetch = (...request) => {
    window.requests += 1;
    return fetch(...request);
  };
}`;

// Returns the page's DOM nodes, listeners and heap size after garbage collection.
async function retained(page) {
  const devtools = await page.createCDPSession();
  await devtools.send('HeapProfiler.enable');
  for (let round = 0; round < 3; round += 1) await devtools.send('HeapProfiler.collectGarbage');
  const { metrics } = await devtools.send('Performance.enable').then(() => devtools.send('Performance.getMetrics'));
  await devtools.detach();
  const { Nodes: nodes, JSEventListeners: listeners, JSHeapUsedSize: heap } = Object.fromEntries(metrics.map(({ name, value }) => [name, value]));
  return { nodes, listeners, heap };
}

const waitForRequests = (page, count) => page.evaluate(() => window.requests).then((before) =>
  waitFor(`the page has sent ${count} requests`, () => page.evaluate((end) => window.requests >= end, before + count)));

// Repeats `action` until the page stops growing. Charts and lists fill up at first, but a leak grows in every round.
// The tolerance of 100 nodes or listeners still catches a leak of one every few polls.
async function assertNoLeak(name, page, action) {
  let before = await retained(page);
  const seen = [before.nodes];
  for (let round = 0; round < 6; round += 1) {
    await action();
    const later = await retained(page);
    seen.push(later.nodes);
    const grows = ['nodes', 'listeners'].some((kind) => later[kind] > before[kind] + 100) || later.heap > before.heap + 2 ** 21;
    if (!grows) {
      recordMetric(`${name}, retained by the page`, `${later.nodes} nodes, ${later.listeners} listeners, ${(later.heap / 2 ** 20).toFixed(1)} MiB`);
      return;
    }
    before = later;
  }
  assert.fail(`${name} leaks: ${seen.join(', ')} nodes, ${before.listeners} listeners, a heap of ${before.heap} bytes`);
}

// The other screens do not poll, or are tested below.
for (const screen of ['cluster', 'leases', 'users', 'backups', 'load']) {
  test(`${screen} screen does not leak while open`, () => withPage(cluster, `#/${screen}`, async (page) => {
    // The charts are full by then.
    await waitForRequests(page, 300);
    await assertNoLeak(screen, page, () => waitForRequests(page, 300));
  }, { before: fastClock }));
}

test('closed screens do not leak', () => withPage(cluster, '', async (page) => {
  const round = async () => {
    for (const screen of SCREEN_NAMES) {
      await go(page, sample.SCREENS[screen][0]);
      await waitForText(page, /\w{3}/);
      await waitFor('the screen is rendered', () => page.evaluate(() => document.querySelector('main h1')));
    }
    await go(page, '#/cluster');
  };
  await assertNoLeak('all screens', page, async () => {
    for (let time = 0; time < 5; time += 1) await round();
  });
}, { before: fastClock }));

test('live change list is bounded', () => withPage(cluster, '#/live/grows/', async (page) => {
  await waitForText(page, 'Live from node');
  const write = async (count) => {
    for (let at = 0; at < count; at += 100) {
      await cluster.requestOk('POST', '/v1/txn', { then: Array.from({ length: 100 }, (_, one) => ({ put: { key: `grows/${at + one}`, value: 'x'.repeat(999) } })) });
    }
    await waitForText(page, `grows/${count - 1}`);
  };
  await write(4_000);
  await assertNoLeak('live changes', page, () => write(8_000));
}));
