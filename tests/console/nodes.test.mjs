// Which node is usable, and how the page shows that its data is stale.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import {
  SCREEN_NAMES, a11yViolations, closeBrowser, go, logIn, press, waitForNoText, waitForPreload, waitForText, withPage,
} from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';

const STALE = 'This page could not be refreshed';
const AWAY = /Node 1 is down\. Showing data from node [23]\./;
const expectedErrors = /net::ERR_|status of (401|50[034])/;

const cluster = await Cluster.start('nodes', { flags: ['--bcrypt-cost', '4'] });
await cluster.put('marker', 'blue');

after(closeBrowser);
after(() => cluster.stop());

const waitForTitle = (page, isStale) =>
  waitFor(`the title is ${isStale ? '' : 'not '}stale`, async () => (await page.title()).startsWith('Stale') === isStale);

test('watch that is opened on a stopped node fails over', () => withPage(cluster, '#/keys', async (page) => {
  await waitForPreload(page);
  await waitForText(page, 'marker');
  // Only the watch itself can notice the failure.
  await page.evaluate(() => {
    const { fetch: real } = window;
    window.fetch = (url, options) => (url.endsWith('/version') ? new Promise(() => {}) : real(url, options));
  });
  await waitFor('node 2 leads', async () => (await cluster.request('POST', '/v1/leader/transfer', { to: 2 })).data?.leader_id === 2);

  cluster.signal(1, 'SIGSTOP');
  try {
    await go(page, '#/live');
    await waitForText(page, /Live from node [23]/, AWAY);
    await fetch(`${cluster.origin(2)}/v1/kv/while-stopped`, { method: 'PUT', body: 'x' });
    await waitForText(page, 'while-stopped');
  } finally {
    cluster.signal(1, 'SIGCONT');
  }
}, { expectedErrors }));

test('page fails over although its first probes failed', () => {
  function before() {
    const { fetch: real } = window;
    window.fetch = (url, options) => {
      if (!url.endsWith('/version') || url.startsWith(location.origin) || window.mayProbe) return real(url, options);
      window.hasProbed = true;
      return Promise.reject(new TypeError('no response'));
    };
  }

  return withPage(cluster, '', async (page) => {
    await waitForText(page, 'The cluster is healthy');
    await waitFor('a probe has failed', () => page.evaluate(() => window.hasProbed));
    await page.evaluate(() => Object.assign(window, { mayProbe: true }) && null);
    await cluster.kill(1);
    try {
      await waitForText(page, AWAY, 'The cluster is available, with 1 warning');
    } finally {
      await cluster.restart(1);
    }
  }, { expectedErrors, before });
});

test('every screen that cannot be read is marked as stale', () => withPage(cluster, '#/keys', async (page) => {
  await waitForPreload(page);
  await waitForText(page, 'marker');
  await page.evaluate(() => {
    const { fetch: real } = window;
    const failure = () => Response.json({ error: { code: 'internal', message: 'broken' } }, { status: 500 });
    window.fetch = async (url, options) => (/\/v\d\//.test(url) && !window.isRepaired ? failure() : real(url, options));
  });
  for (const screen of SCREEN_NAMES.filter((name) => name !== 'keys').concat('keys')) {
    await go(page, `#/${screen}`);
    await page.waitForSelector(`#nav [aria-current][href="#/${screen}"]`);
    await waitForText(page, STALE);
    await waitForTitle(page, true);
  }
  assert.deepEqual(await a11yViolations(page), []);

  await page.evaluate(() => Object.assign(window, { isRepaired: true }) && null);
  await page.locator('#notice button').click();
  await waitForText(page, 'marker');
  await waitForNoText(page, STALE);
  await waitForTitle(page, false);
}, { expectedErrors }));

test('idle screen is stale while all nodes are down, and is refreshed afterwards', () => withPage(cluster, '#/keys/marker', async (page) => {
  await waitForText(page, 'blue');
  await cluster.stop();
  try {
    await waitForText(page, STALE, 'blue');
    await waitForTitle(page, true);
  } finally {
    await Promise.all(cluster.ids.map((id) => cluster.restart(id)));
  }
  await waitForTitle(page, false);
  await waitForText(page, 'blue');
}, { expectedErrors }));

test('load includes the own node after its restart', async () => {
  await cluster.enableAuth({ root: ['secret', 'root'] });
  await withPage(cluster, '', async (page) => {
    await logIn(page, 'root', 'secret');
    await waitForPreload(page);
    await cluster.kill(1);
    await waitForText(page, AWAY);
    await cluster.restart(1);
    await press(page, 'Load', 'link');
    await waitForText(page, 'Requests in the last hour, from 3 of 3 nodes');
  }, { expectedErrors });
});
