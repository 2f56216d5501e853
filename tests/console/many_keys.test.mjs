// A tree of a million keys opens quickly. The test counts requests, because timings depend on the machine.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { closeBrowser, fill, press, recordMetric, textOf, waitForText, withPage } from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';

const MILLION = 1_000_000;
const [BATCH_SIZE, CONCURRENCY] = [10_000, 4];

const cluster = await Cluster.start('many', { size: 1 });
after(closeBrowser);
after(() => cluster.stop());

// Half of the keys are in one directory, and the rest in 500 subdirectories of another.
const keyAt = (at) => (at < MILLION / 2 ? `events/${String(at).padStart(7, '0')}`
  : `pods/team-${String(at % 500).padStart(3, '0')}/pod-${String(at).padStart(7, '0')}`);

async function load() {
  let next = 0;
  await Promise.all(Array.from({ length: CONCURRENCY }, async () => {
    while (next < MILLION) {
      const from = next;
      next += BATCH_SIZE;
      await cluster.requestOk('POST', '/v1/batch',
        { operations: Array.from({ length: BATCH_SIZE }, (_, at) => ({ put: { key: keyAt(from + at), value: 'sixteen letters.' } })) });
    }
  }));
  await cluster.put('zone', 'at the end');
}

test('tree of a million keys opens with few requests', async () => {
  await load();
  assert.equal((await cluster.request('GET', '/v1/kv?count_only=true')).data.count, MILLION + 1);
  await withPage(cluster, '#/cluster', async (page) => {
    await waitForText(page, 'The cluster is healthy');
    const requests = [];
    page.on('request', (request) => request.url().includes('/v1/kv?') && requests.push(request.url()));
    const rows = () => page.$$eval('[role=treeitem]', (all) => all.map(({ title }) => title));
    const started = Date.now();
    await page.keyboard.type('gk');
    await waitFor('the top of the tree is complete', async () => `${await rows()}` === 'events/,pods/,zone');
    recordMetric('a tree of a million keys opens', `${Date.now() - started} ms, ${requests.length} requests`);
    assert.ok(requests.length <= 5, `too many requests: ${requests.join('\n')}`);

    requests.length = 0;
    await page.locator('[title="events/"]').click();
    await waitForText(page, '0000000', '0000010');
    assert.ok(requests.length <= 3, `too many requests for a directory of half a million keys: ${requests.join('\n')}`);
    await page.keyboard.press('End');
    await waitFor('the tree loads more at its end', async () => (await rows()).includes('0000100'));
    assert.ok((await rows()).length < 200, 'only visible rows are rendered');

    await page.keyboard.press('Home');
    await page.keyboard.press('ArrowLeft');
    await page.locator('[title="pods/"]').click();
    await waitForText(page, 'team-000/', 'team-010/');

    await fill(page, '[type=search]', 'events/04');
    await waitFor('the search finds its keys', async () => (await rows())[0]?.endsWith('0400000'));
    assert.equal(requests.filter((url) => url.includes('start=events%2F04')).length, 1);
    assert.doesNotMatch(await textOf(page), /0399999/);
    assert.deepEqual(requests.filter((url) => !url.includes('separator=')), [], 'a prefix that matches starts no substring search');
  });
});

test('substring search is capped, reports progress, and stops when the text changes', () => withPage(cluster, '#/keys', async (page) => {
  await fill(page, '[type=search]', 'vents/');
  await waitForText(page, 'Showing the first 1,000 keys that contain this text.', 'events/0000000');
  await fill(page, '[type=search]', 'nowhere');
  await waitForText(page, /Searching… 0 found in \d+,000 keys so far/);
  await fill(page, '[type=search]', 'zone');
  await waitForText(page, 'Find keys that contain this text');
  const requests = [];
  page.on('request', (request) => request.url().includes('cursor=') && requests.push(request.url()));
  await page.locator('[title="zone"]').click();
  await waitForText(page, 'at the end');
  assert.deepEqual(requests, []);

  const started = Date.now();
  await fill(page, '[type=search]', 'pod-0999999');
  await waitForText(page, '1 key contains this text.', 'pods/team-499/pod-0999999');
  recordMetric('a substring search of a million keys', `${Date.now() - started} ms, ${requests.length + 1} requests`);
}));

test('sizes of a million keys are summed over all pages', () => withPage(cluster, '#/keys', async (page) => {
  const started = Date.now();
  await press(page, 'Show sizes');
  await waitForText(page, /Total\s+1,000,001\s/, /events\/\s+500,000\s+14\.3 MiB/, 'Disk of node 1');
  recordMetric('the sizes of a million keys', `${Date.now() - started} ms`);
}));
