// Login, users, roles and the permission check, with authentication enabled.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, fill, go, logIn, press, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';
import * as sample from './sample.mjs';

const cluster = await Cluster.start('users', { flags: ['--console', 'full', '--bcrypt-cost', '4'] });
await sample.fill(cluster);
await sample.enableAuth(cluster);

after(closeBrowser);
after(() => cluster.stop());

// The browser logs each rejected request.
const expectedErrors = /status of 40[013]/;

// Submits the permission check form.
async function checkPermission(page, user, permission, extent, key) {
  await fill(page, 'input[name=user]', user);
  await page.select('select[name=permType]', permission);
  await page.select('select[name=extent]', extent);
  await fill(page, 'input[name=start]', key);
  await press(page, 'Check');
}

test('login is required, stored only in its tab, and cleared on logout', () => withPage(cluster, '#/keys', async (page) => {
  const urls = [];
  page.on('request', (request) => urls.push(request.url()));
  await logIn(page, 'root', 'wrong');
  await waitForText(page, 'Invalid username or password');
  await logIn(page, ...sample.LOGIN);
  await waitForNoText(page, 'Username');
  await waitForText(page, 'config/', 'Log out root');

  const stored = await page.evaluate(() => ({
    token: sessionStorage.getItem('token'), local: JSON.stringify(localStorage), cookies: document.cookie, address: location.href,
  }));
  assert.ok(stored.token.length > 10);
  for (const text of [stored.local, stored.cookies, stored.address, ...urls]) {
    assert.ok(!text.includes(stored.token) && !text.includes(sample.LOGIN[1]), text);
  }
  await page.reload();
  await waitForText(page, 'config/', 'Log out root');
  const other = await page.browserContext().newPage();
  await other.goto(page.url());
  await waitForText(other, 'Username');
  await other.close();

  await press(page, 'Log out root');
  await waitForText(page, 'Username');
  await waitForNoText(page, 'config/');
  assert.equal(await page.evaluate(() => sessionStorage.getItem('token')), '');
}, { expectedErrors }));

test('permission check matches the cluster', () => withPage(cluster, '#/users', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await waitForText(page, 'Authentication is enabled.', 'anna', 'checkout, viewer', 'read and write keys with the prefix config/checkout/');
  await checkPermission(page, 'anna', 'WRITE', 'key', 'config/checkout/production.yaml');
  await waitForText(page, 'Yes, anna may write the key config/checkout/production.yaml, through the role checkout.');
  await checkPermission(page, 'anna', 'READ', 'prefix', 'config/checkout/');
  await waitForText(page, 'Yes, anna may read keys with the prefix config/checkout/, through the role viewer.');
  await checkPermission(page, 'deploy', 'WRITE', 'key', 'config/flags');
  await waitForText(page, 'No, deploy may not write the key config/flags.');
  await checkPermission(page, 'nobody', 'READ', 'key', 'config/flags');
  await waitForText(page, /user not found/i);
}, { expectedErrors: /status of 40[0134]/ }));

test('users and roles are created, edited and deleted', () => withPage(cluster, '#/users', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await waitForText(page, 'Authentication is enabled.');
  await allowWriting(page);
  await press(page, 'New role');
  await fill(page, 'input[name=name]', 'auditor');
  await page.select('dialog select[name=extent]', 'prefix');
  await fill(page, 'dialog input[name=start]', '/registry/');
  await press(page, 'Save');
  await waitForText(page, 'auditor');
  await press(page, 'New user');
  await fill(page, 'dialog input[name=name]', 'ben');
  await fill(page, 'dialog input[name=password]', 'grey-heron');
  await page.locator('dialog input[name="role auditor"]').click();
  await press(page, 'Save');
  await waitForText(page, 'ben');
  await checkPermission(page, 'ben', 'READ', 'key', '/registry/pods/x');
  await waitForText(page, 'Yes, ben may read the key /registry/pods/x, through the role auditor.');
  await press(page, 'Edit ben');
  await page.locator('dialog input[name="role auditor"]').click();
  await press(page, 'Save');
  await waitFor('the role is revoked', async () => {
    await press(page, 'Check');
    return page.evaluate(() => document.body.innerText.includes('No, ben may not read the key /registry/pods/x.'));
  });
  await press(page, 'Delete ben');
  await page.locator('dialog button.bad').click();
  await waitForNoText(page, 'Edit ben');
  await waitFor('ben is gone', () => page.$$eval('td strong', (names) => names.every(({ innerText }) => innerText !== 'ben')));
}, { expectedErrors }));

test('restricted user sees the permitted ranges, and is denied the rest', () => withPage(cluster, '#/users', async (page) => {
  await logIn(page, 'deploy', 'red-lighthouse');
  await waitForText(page, 'You can see only your own user; root can see all users.', 'deploy');
  await waitForNoText(page, 'anna');
  await go(page, '#/keys');
  await waitForText(page, 'You can read only these keys:', '/registry/');
  await press(page, 'config/checkout/', 'link');
  await waitForText(page, 'production.yaml');
  await go(page, '#/keys/config/flags');
  await waitForText(page, 'You do not have permission to do this');
  await go(page, '#/live');
  await waitForText(page, 'You can read only these keys:');
  await press(page, '/registry/', 'link');
  await waitForText(page, 'Live from node');
}, { expectedErrors }));

test('restricted user sees permitted data, and empty states mention the restriction', async () => {
  const tokenOf = async (name, password) => ({ Authorization: `Bearer ${(await cluster.requestOk('POST', '/v3/auth/authenticate', { name, password })).data.token}` });
  const root = await tokenOf(...sample.LOGIN);
  for (const [path, body] of [['role/add', { name: 'late' }], ['user/add', { name: 'bob', password: 'b' }], ['user/grant', { user: 'bob', role: 'late' }],
    ['role/grant', { name: 'late', perm: { permType: 'READ', key: btoa('invoices/5'), range_end: btoa('invoices/8') } }]]) {
    await cluster.requestOk('POST', `/v3/auth/${path}`, body, root);
  }
  await cluster.requestOk('DELETE', '/v1/kv/sessions/last-cleanup', undefined, root);
  const { data: seen } = await cluster.requestOk('GET', '/v1/auth/policy', undefined, await tokenOf('bob', 'b'));
  assert.deepEqual([seen.all, seen.users, Object.keys(seen.roles)], [false, { bob: ['late'] }, ['late']]);
  await withPage(cluster, '#/load', async (page) => {
    await logIn(page, 'bob', 'b');
    await waitForText(page, 'No reads or writes that you can view', 'To view them, you need the root role');
    await go(page, '#/leases');
    await waitForText(page, 'No leases on keys that you can read');
    await go(page, '#/history');
    await waitForText(page, 'No deleted keys that you can read');

    const { data: { id } } = await cluster.requestOk('POST', '/v1/leases', { ttl: 300 }, root);
    for (const at of [4, 5, 6, 7, 8]) await cluster.requestOk('PUT', `/v1/kv/invoices/${at}${at === 6 ? `?lease=${id}` : ''}`, 'x', root);
    await go(page, '#/keys');
    await press(page, 'invoices/5 … invoices/8', 'link');
    await waitForText(page, /invoices\/\s+5\s+6\s+7(?!\s+8)/);
    await go(page, '#/leases');
    await waitForText(page, `${id}`, 'invoices/6');
    await cluster.requestOk('POST', '/v1/txn', { then: [{ delete: { prefix: 'invoices/' } }] }, root);
    await go(page, '#/history');
    await waitForText(page, 'invoices/ · 3 keys', 'invoices/5, invoices/6, invoices/7');
  }, { expectedErrors });
});

test('substring search covers the ranges and keys that the user can read', async () => {
  const { data: { token } } = await cluster.requestOk('POST', '/v3/auth/authenticate', { name: 'root', password: sample.LOGIN[1] });
  const perm = { permType: 'READ', key: btoa('config/search/production.yaml') };
  await cluster.requestOk('POST', '/v3/auth/role/grant', { name: 'checkout', perm }, { Authorization: `Bearer ${token}` });
  await cluster.requestOk('PUT', '/v1/kv/config/hidden/production.yaml', 'x', { Authorization: `Bearer ${token}` });
  // The ranges of anna overlap.
  for (const [user, password, n] of [['deploy', 'red-lighthouse', 2], ['anna', 'quiet-harbour', 3]]) {
    await withPage(cluster, '#/keys', async (page) => {
      await logIn(page, user, password);
      await waitForText(page, 'You can read only these keys:');
      await fill(page, '[type=search]', 'production');
      await waitForText(page, `${n} keys contain this text. Only keys that you can read are searched.`, 'config/search/production.yaml');
    }, { expectedErrors });
  }
});

test('history, deletions and undo name the authors', async () => {
  const as = async (name, password) => ({ Authorization: `Bearer ${(await cluster.requestOk('POST', '/v3/auth/authenticate', { name, password })).data.token}` });
  const [root, anna] = [await as(...sample.LOGIN), await as('anna', 'quiet-harbour')];
  const path = '/v1/kv/config/checkout/by/';
  await cluster.requestOk('PUT', `${path}a`, 'first', root);
  const { data: { revision } } = await cluster.requestOk('PUT', `${path}b`, 'first', root);
  await cluster.requestOk('PUT', `${path}a`, 'second', root);
  for (const key of 'ab') await cluster.requestOk('DELETE', path + key, undefined, anna);
  await withPage(cluster, '#/history/config/checkout/by/a', async (page) => {
    await logIn(page, ...sample.LOGIN);
    await waitForText(page, 'deleted · by anna', 'changed · by root');
    await go(page, '#/history');
    await waitForText(page, /by anna\s+config\/checkout\/by\/b/);
    await go(page, `#/history?prefix=config/checkout/by/&from=${revision}`);
    await waitForText(page, 'The changes to undo were made by anna (2 keys), root (1 key).', /by\/a\s+by anna, root/);
    // Only now: the list of deletions would look up the expired lease, and the browser would log that 404.
    const { data: { id } } = await cluster.requestOk('POST', '/v1/leases', { ttl: 2 }, root);
    await cluster.requestOk('PUT', `/v1/kv/brief?lease=${id}`, 'x', root);
    await waitFor('the lease has expired', async () => (await cluster.request('GET', '/v1/kv/brief', undefined, root)).status === 404);
    await go(page, '#/history/brief');
    await waitForText(page, 'deleted · by lease expiry');
  }, { expectedErrors });
});

test('login survives failover', () => withPage(cluster, '#/keys', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await waitForText(page, 'config/');
  await waitFor('the page can fail over', () => page.evaluate(async () => (await import('/console/api.js')).session.canFailOver));
  await cluster.kill(1);
  await press(page, 'config/', 'treeitem');
  await waitForText(page, 'checkout/', /Node 1 is down\. Showing data from node [23]\./, 'Log out root');
  await cluster.restart(1);
}, { expectedErrors: /net::ERR_|status of (40[013]|50[34])/ }));
