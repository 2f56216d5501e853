// The console behind nginx, configured as in the manual, while the proxy's node dies. CONSOLE_NGINX is the program.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, fill, press, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, WORK, waitFor } from './cluster.mjs';

// The port of a fourth node is free.
const addr = new Cluster().addr(4);
const proxied = { origin: () => `http://${addr}/kv` };
const cluster = await Cluster.start('nginx', { flags: ['--console', 'full', '--allowed-origins', `http://${addr}`] });

const temporaryPaths = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map((name) => `${name}_temp_path ${name};`);
writeFileSync(join(WORK, 'nginx.conf'), `
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
  access_log off;
  ${temporaryPaths.join(' ')}
  server {
    listen ${addr};
    location /kv/ {
      proxy_pass ${cluster.origin(1)}/;
      proxy_set_header Host $http_host;
    }
  }
}`);
const nginx = spawn(process.env.CONSOLE_NGINX, ['-p', WORK, '-c', 'nginx.conf', '-e', 'nginx.log'], { stdio: 'ignore' });
process.on('exit', () => nginx.kill('SIGKILL'));
nginx.unref();
await waitFor('nginx responds', () => fetch(`${proxied.origin()}/version`).then(({ ok }) => ok, () => false));

after(closeBrowser);
after(() => cluster.stop());

test('page fails over when nginx reports its node as down, and fails back', () => withPage(proxied, '#/keys', async (page) => {
  await allowWriting(page);
  await press(page, 'Live', 'link');
  await waitForText(page, 'Live from node 1');
  await press(page, 'Cluster', 'link');
  await waitForText(page, 'The cluster is healthy');
  await waitFor('the page can fail over', () => page.evaluate(async () => (await import('./api.js')).session.canFailOver));

  await cluster.kill(1);
  await waitForText(page, /Node 1 is down\. Showing data from node [23]\./, 'The cluster is available, with 1 warning');
  assert.match(await page.title(), /with 1 warning/);
  assert.doesNotMatch(await textOf(page), /HTTP 502/);

  await press(page, 'Keys', 'link');
  await press(page, 'New key');
  await fill(page, 'input[name=name]', 'written');
  await fill(page, 'textarea', 'past the proxy');
  await press(page, 'Save');
  await waitForText(page, 'Saved');
  assert.equal(await cluster.get('written'), 'past the proxy');

  await cluster.restart(1);
  await waitForNoText(page, 'Showing data from');

  // With no node left, the last verdict must not stand.
  await press(page, 'Cluster', 'link');
  await waitForText(page, 'The cluster is healthy');
  await cluster.stop();
  await waitForText(page, 'No node is responding');
  assert.match(await page.title(), /^Stale .*No node is responding/);
}, { expectedErrors: /net::ERR_|status of 50[234]/ }));
