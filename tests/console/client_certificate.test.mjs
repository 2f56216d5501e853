// Mutual TLS, in a browser whose client certificate names its user.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, fill, go, press, waitForPreload, waitForText, withPage } from './browser.mjs';
import { Cluster, WORK } from './cluster.mjs';

const dir = join(WORK, 'client-certificate');
const flags = ['--console', 'full', '--bcrypt-cost', '4', '--trusted-ca-file', join(dir, 'ca.crt'), '--client-cert-auth'];
const cluster = await Cluster.start('client-certificate', { isSecure: true, flags });
await cluster.put('public/note', 'hello');
await cluster.put('private/plan', 'classified');
await cluster.enableAuth({ root: ['secret', 'root'], client: ['secret', 'author'] }, { author: [['READWRITE', 'public/']] });

after(closeBrowser);
after(() => cluster.stop());

// Import the certificates as the manual says. Chromium keeps them in the home directory.
process.env.HOME = join(dir, 'home');
const store = join(process.env.HOME, '.pki/nssdb');
mkdirSync(store, { recursive: true });
const run = (program, ...args) => execFileSync(program, args, { cwd: dir, stdio: 'pipe' });
run('certutil', '-d', `sql:${store}`, '-N', '--empty-password');
run('certutil', '-d', `sql:${store}`, '-A', '-t', 'C,,', '-n', 'Kvorum', '-i', 'ca.crt');
run('openssl', 'pkcs12', '-export', '-in', 'client.crt', '-inkey', 'client.key', '-out', 'client.p12', '-passout', 'pass:');
run('pk12util', '-d', `sql:${store}`, '-i', 'client.p12', '-W', '');

// A headless browser cannot ask which certificate to send.
process.env.CONSOLE_PROFILE = join(dir, 'profile');
mkdirSync(join(process.env.CONSOLE_PROFILE, 'Default'), { recursive: true });
const selection = Object.fromEntries(cluster.ids.map((id) => [`${cluster.origin(id)},*`, { setting: { filters: [{}] } }]));
const preferences = { profile: { content_settings: { exceptions: { auto_select_certificate: selection } } } };
writeFileSync(join(process.env.CONSOLE_PROFILE, 'Default/Preferences'), JSON.stringify(preferences));

test('certificate gives its permissions without a login, also after failover', () => withPage(cluster, '#/keys/private/plan', async (page) => {
  await waitForText(page, 'You do not have permission to do this');
  await waitForPreload(page);
  await allowWriting(page);
  await cluster.kill(1);

  await go(page, '#/keys/public/note');
  await waitForText(page, 'hello', /Node 1 is down\. Showing data from node [23]\./);
  await press(page, 'Edit');
  await fill(page, 'textarea', 'by certificate');
  await press(page, 'Save');
  await waitForText(page, 'Saved');
  assert.equal(await cluster.get('public/note'), 'by certificate');
}, { expectedErrors: /net::ERR_|status of (403|50[34])/ }));
