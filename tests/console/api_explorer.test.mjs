// The API explorer at /docs/, from an origin that `allowed_origins` lists.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { closeBrowser, control, waitForText, withPage } from './browser.mjs';
import { Cluster } from './cluster.mjs';

const flags = ['--allowed-origins', new Cluster().origin(1)];
const cluster = await Cluster.start('api-explorer', { size: 1, flags: [...flags, '--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

// Fills the fields of an operation, by their selectors, and executes it.
async function execute(page, operation, fields) {
  const within = (selector) => `#operations-kv-${operation} ${selector}`;
  for (const selector of ['.opblock-summary-control', '.try-out__btn']) await page.locator(within(selector)).click();
  for (const [selector, value] of Object.entries(fields)) {
    // Swagger UI restores its example in a field that a script has cleared, so type over it.
    await page.locator(within(selector)).click({ count: 3 });
    await page.keyboard.type(value);
  }
  await page.locator(within('.execute')).click();
}

const withExplorer = (action, options) => withPage(cluster, '', async (page) => {
  await page.goto(await control(page, 'link', 'API explorer').map(({ href }) => href).wait());
  await action(page);
}, options);

test('values are written and read as text', () => withExplorer(async (page) => {
  await execute(page, 'put_key', { '[placeholder=key]': 'a/b', textarea: '你好, typed' });
  await waitForText(page, /"revision": \d+[^]*Response headers/);
  assert.equal(await cluster.get('a/b'), '你好, typed');

  await cluster.put('a/b', 'stored text');
  await execute(page, 'get_key', { '[placeholder=key]': 'a/b' });
  await waitForText(page, 'stored text');
}));

test('watch ends, and shows its events', () => withExplorer(async (page) => {
  const { data: { revision } } = await cluster.put('watched', 'green');
  await execute(page, 'watch', { '[placeholder=from_revision]': `${revision}` });
  await waitForText(page, '"value":"green"', 'this page stops a watch');
}));

test('read-only mode applies from an allowed origin', async () => {
  await cluster.kill(1);
  await cluster.restart(1, flags);
  await withExplorer(async (page) => {
    assert.equal(await page.evaluate(async () => (await fetch('../v1/kv/denied', { method: 'PUT' })).status), 403);
    await execute(page, 'put_key', { '[placeholder=key]': 'denied', textarea: 'x' });
    await waitForText(page, '"code": "read_only"');
  }, { expectedErrors: /status of 403/ });
  assert.equal(await cluster.get('denied'), null);
});
