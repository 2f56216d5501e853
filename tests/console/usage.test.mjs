// Sizes in the key tree, and the node's disk usage.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { PHONE, a11yViolations, closeBrowser, go, press, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';

const cluster = await Cluster.start('usage', { size: 1 });
await cluster.put('app/a', 'x'.repeat(95));
await cluster.put('app/db/b', 'x'.repeat(192));
await cluster.put('old/c', 'x'.repeat(5_000));
await cluster.requestOk('DELETE', '/v1/kv/old/c');
await cluster.requestOk('PUT', '/v1/kv/%FF/d', 'x');

after(closeBrowser);
after(() => cluster.stop());

// Waits until the rows after the total match these patterns.
const waitForRows = (page, ...patterns) => waitFor(`the rows are ${patterns.join(', ')}`, async () => {
  const [, ...rows] = await page.$$eval('.usage tbody tr', (all) => all.map(({ innerText }) => innerText.replace(/\s+/g, ' ')));
  return rows.length === patterns.length && rows.every((row, at) => patterns[at].test(row));
});

test('sizes load on request, and follow the navigation', () => withPage(cluster, '#/keys', async (page) => {
  await waitForText(page, 'app/');
  assert.equal(await page.evaluate(() => performance.getEntriesByType('resource').some(({ name }) => name.includes('/v1/usage'))), false);
  await press(page, 'Show sizes');
  await waitForRows(page, /^old\/ history only 0 0 B 4\.9 KiB$/, /^app\/ 2 300 B /, /^\\xff\/ 1 4 B /);
  await waitForText(page, 'Disk of node 1', 'State (estimate)', 'History (estimate)', 'Reclaimable garbage (estimate)', 'Raft log', 'Snapshots');
  assert.deepEqual(await a11yViolations(page), []);
  await press(page, 'Largest first', 'checkbox');
  await waitForRows(page, /^app/, /^old/, /^\\xff/);

  await press(page, 'app/', 'link');
  await waitForRows(page, /^a 1 100 B /, /^db\/ 1 200 B /);
  assert.doesNotMatch(await textOf(page), /Disk of node/);
  await press(page, 'a', 'link');
  await waitForText(page, 'x'.repeat(95), 'Largest first');
  await page.setViewport({ width: PHONE.width, height: PHONE.height });
  assert.equal(await page.evaluate(() => document.scrollingElement.scrollWidth), PHONE.width);
  await press(page, 'Hide sizes');
  await waitForNoText(page, 'Largest first');
  await page.locator('[role=treeitem][title="db/"]').wait();
}));

// Runs in the page. Serves two pages for the top level, and holds back the third.
function mockPages() {
  const { fetch } = window;
  const entry = { prefix: 'app/', keys: 0, bytes: 0, history_versions: 0, history_bytes: 0 };
  const pages = [{ entries: [{ ...entry, keys: 2, bytes: 10 }], history_scanned: 0 }, { entries: [{ ...entry, history_bytes: 7 }], history_scanned: 0.4 }];
  window.fetch = async (url, options) => {
    if (!url.includes('/v1/usage?prefix=&')) return fetch(url, options);
    window.scan = options.signal;
    // Slower than the page renders.
    await new Promise((resolve) => pages.length && setTimeout(resolve, 600));
    return Response.json({ ...pages.shift(), cursor: 'next' });
  };
}

test('scan sums its pages, reports progress, and stops on navigation', () => withPage(cluster, '#/keys', async (page) => {
  await press(page, 'Show sizes');
  await waitForText(page, 'Reading the history… 40%');
  await waitForRows(page, /^app\/ 2 10 B 7 B$/);
  await go(page, '#/keys?prefix=old/');
  await waitForRows(page, /^c history only/);
  assert.equal(await page.evaluate(() => window.scan.reason.name), 'AbortError');
}, { before: mockPages }));
