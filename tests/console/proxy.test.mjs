// The console and the API documentation behind a reverse proxy that serves the node under a path.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer, request } from 'node:http';
import { after, test } from 'node:test';

import { closeBrowser, go, waitForText, withPage } from './browser.mjs';
import { Cluster } from './cluster.mjs';

const cluster = await Cluster.start('proxy', { size: 1 });
await cluster.put('marker', 'blue');

// Any other path is a 404, which fails the test as a browser error.
const proxy = createServer((incoming, outgoing) => {
  const { url, method, headers } = incoming;
  if (!url.startsWith('/kv/')) return outgoing.writeHead(404).end();
  const forwarded = request(cluster.origin(1) + url.slice('/kv'.length), { method, headers }, (response) => {
    outgoing.writeHead(response.statusCode, response.headers).flushHeaders();
    response.pipe(outgoing);
  });
  forwarded.on('error', () => outgoing.destroy());
  outgoing.on('close', () => forwarded.destroy());
  return incoming.pipe(forwarded);
});
await once(proxy.listen(0, '127.0.0.1'), 'listening');
const base = `http://127.0.0.1:${proxy.address().port}/kv`;
const proxied = { origin: () => base };

after(closeBrowser);
after(() => proxy.close().closeAllConnections());
after(() => cluster.stop());

test('console reads and watches under a path', () => withPage(proxied, '#/keys', async (page) => {
  await waitForText(page, 'marker');
  await go(page, '#/live');
  await waitForText(page, 'Live from node');
  await cluster.put('watched', 'green');
  await waitForText(page, 'watched');
}));

test('redirects stay under the path', () => withPage(proxied, '', async (page) => {
  for (const path of ['/', '/console']) {
    await page.goto(base + path);
    assert.equal(new URL(page.url()).pathname, '/kv/console/');
  }
}));

test('API documentation sends its requests under the path', () => withPage(proxied, '', async (page) => {
  await page.goto(`${base}/docs`);
  for (const selector of ['[data-path="/version"]', '.try-out__btn', '.execute']) await page.locator(selector).click();
  await waitForText(page, `${base}/version`, '"version": ');
}));
