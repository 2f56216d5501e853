// Live screen: no change is lost on pause, filtering, a full buffer or failover.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { closeBrowser, control, press, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';

const cluster = await Cluster.start('live', { flags: ['--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

// Writes `count` keys, each at its own revision.
const write = async (start, count) => {
  for (let at = 0; at < count; at += 1) await cluster.put(`live/${start}-${at}`, `value ${at}`);
};
const listed = (page) => page.$$eval('tbody td:nth-child(3) a', (keys) => keys.map(({ innerText }) => innerText));
const names = (start, count) => Array.from({ length: count }, (_, at) => `live/${start}-${at}`).reverse();

test('pausing and filtering lose no changes', () => withPage(cluster, '#/live/live/', async (page) => {
  await waitForText(page, 'Live from node');
  await write('a', 3);
  await cluster.put('elsewhere', 'is not watched');
  await waitFor('changes appear, newest first', async () => `${await listed(page)}` === `${names('a', 3)}`);

  await press(page, 'Pause');
  await waitForText(page, 'Paused; no changes are lost');
  await write('b', 20);
  await waitForText(page, 'Show 20 new');
  assert.deepEqual(await listed(page), names('a', 3), 'the list is frozen');
  await press(page, 'Resume');
  await waitFor('buffered changes are listed', async () => `${await listed(page)}` === `${[...names('b', 20), ...names('a', 3)]}`);

  const filter = control(page, 'textbox', 'Text in key or value');
  await filter.fill('b-1');
  await waitFor('the filter is applied', async () => (await listed(page)).length === 11);
  await write('c', 2);
  await cluster.requestOk('DELETE', '/v1/kv/live/b-1');
  await waitFor('a matching change is added', async () => (await listed(page)).length === 12);
  await page.select('select', 'deleted');
  assert.deepEqual(await listed(page), ['live/b-1']);
  await filter.click({ count: 3 });
  await page.keyboard.press('Backspace');
  await page.select('select', '');
  await waitFor('nothing was lost', async () => (await listed(page)).length === 26);
}));

test('watch resumes after the buffer fills', () => withPage(cluster, '#/live/many/', async (page) => {
  await waitForText(page, 'Live from node');
  await press(page, 'Pause');
  const count = 6_500;
  for (let at = 0; at < count; at += 100) {
    const then = Array.from({ length: 100 }, (_, one) => ({ put: { key: `many/${at + one}`, value: 'x' } }));
    await cluster.requestOk('POST', '/v1/txn', { then });
  }
  await waitForText(page, 'Buffer full');
  await press(page, 'Resume');
  await waitForText(page, /of 6,500 changes since/);
  assert.equal((await listed(page)).length, 2_000);
  assert.match(await textOf(page), /4,500 older changes/);
  assert.equal((await listed(page))[0], 'many/6499');
}));

test('watch fails over without a gap', () => withPage(cluster, '#/live/gap/', async (page) => {
  await waitForText(page, 'Live from node 1');
  await waitFor('the page can fail over', () => page.evaluate(async () => (await import('/console/api.js')).session.canFailOver));
  await cluster.put('gap/0', '0');
  await waitForText(page, 'gap/0');
  await cluster.kill(1);
  for (let at = 1; at < 30; at += 1) {
    await waitFor('a write succeeds', async () => (await cluster.request('PUT', `/v1/kv/gap/${at}`, `${at}`)).status < 300);
  }
  await waitForText(page, /Live from node [23]/, 'gap/29');
  const keys = await listed(page);
  assert.deepEqual(keys, Array.from({ length: 30 }, (_, at) => `gap/${29 - at}`));
  await cluster.restart(1);
}, { expectedErrors: /net::ERR_|status of 503/ }));

test('compacted changes are reported as a gap', () => withPage(cluster, '#/live/old/', async (page) => {
  await waitForText(page, 'Live from node');
  await press(page, 'Pause');
  for (let at = 0; at < 3_000; at += 100) {
    await cluster.requestOk('POST', '/v1/txn', { then: Array.from({ length: 100 }, (_, one) => ({ put: { key: `old/${at + one}`, value: 'x' } })) });
  }
  await waitForText(page, 'Buffer full');
  const { data: { revision } } = await cluster.put('old/last', 'x');
  await cluster.requestOk('POST', '/v1/compact', { revision });
  await press(page, 'Resume');
  await waitForText(page, 'have been compacted and cannot be shown');
  await waitForNoText(page, 'Buffer full');
  assert.match(await textOf(page), /old\/last/);
}, { expectedErrors: /status of 410/ }));
