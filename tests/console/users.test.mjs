// Users, their roles, and the question whether somebody may read or write a key, where every caller has to log in.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, fill, go, logIn, misses, press, sees, visit } from './browser.mjs';
import { Cluster, until } from './cluster.mjs';
import * as sample from './sample.mjs';

const cluster = await Cluster.start('users', { flags: ['--console', 'full', '--bcrypt-cost', '4'] });
await sample.fill(cluster);
await sample.administer(cluster);

after(closeBrowser);
after(() => cluster.stop());

// The browser notes each refusal.
const expects = /status of 40[013]/;

// ask answers the form's question.
async function ask(page, user, right, extent, key) {
  await fill(page, 'input[name=user]', user);
  await page.select('select[name=permType]', right);
  await page.select('select[name=extent]', extent);
  await fill(page, 'input[name=start]', key);
  await press(page, 'Check');
}

test('a login is asked for, kept by its tab alone, and ends', () => visit(cluster, '#/keys', async (page) => {
  const urls = [];
  page.on('request', (request) => urls.push(request.url()));
  await logIn(page, 'root', 'wrong');
  await sees(page, 'Wrong user name or password');
  await logIn(page, ...sample.LOGIN);
  await misses(page, 'User name');
  await sees(page, 'config/', 'Log out root');

  const kept = await page.evaluate(() => ({
    token: sessionStorage.getItem('token'), local: JSON.stringify(localStorage), cookies: document.cookie, address: location.href,
  }));
  assert.ok(kept.token.length > 10);
  for (const place of [kept.local, kept.cookies, kept.address, ...urls]) {
    assert.ok(!place.includes(kept.token) && !place.includes(sample.LOGIN[1]), place);
  }
  await page.reload();
  await sees(page, 'config/', 'Log out root');
  const other = await page.browserContext().newPage();
  await other.goto(page.url());
  await sees(other, 'User name');
  await other.close();

  await press(page, 'Log out root');
  await sees(page, 'User name');
  await misses(page, 'config/');
  assert.equal(await page.evaluate(() => sessionStorage.getItem('token')), '');
}, { expects }));

test('the console answers who may do what, as the cluster does', () => visit(cluster, '#/users', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await sees(page, 'Every caller has to log in.', 'anna', 'checkout, viewer', 'read and write keys that begin with config/checkout/');
  await ask(page, 'anna', 'WRITE', 'key', 'config/checkout/production.yaml');
  await sees(page, 'Yes, anna may write the key config/checkout/production.yaml, by the role checkout.');
  await ask(page, 'anna', 'READ', 'prefix', 'config/checkout/');
  await sees(page, 'Yes, anna may read keys that begin with config/checkout/, by the role viewer.');
  await ask(page, 'deploy', 'WRITE', 'key', 'config/flags');
  await sees(page, 'No, deploy may not write the key config/flags.');
  await ask(page, 'nobody', 'READ', 'key', 'config/flags');
  await sees(page, /no user|no such user|does not exist/i);
}, { expects: /status of 40[0134]/ }));

test('users and roles are made, changed and deleted', () => visit(cluster, '#/users', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await sees(page, 'Every caller has to log in.');
  await allowWriting(page);
  await press(page, 'New role');
  await fill(page, 'input[name=name]', 'auditor');
  await page.select('dialog select[name=extent]', 'prefix');
  await fill(page, 'dialog input[name=start]', '/registry/');
  await press(page, 'Save');
  await sees(page, 'auditor');
  await press(page, 'New user');
  await fill(page, 'dialog input[name=name]', 'ben');
  await fill(page, 'dialog input[name=password]', 'grey-heron');
  await page.locator('dialog input[name="role auditor"]').click();
  await press(page, 'Save');
  await sees(page, 'ben');
  await ask(page, 'ben', 'READ', 'key', '/registry/pods/x');
  await sees(page, 'Yes, ben may read the key /registry/pods/x, by the role auditor.');
  await press(page, 'Edit ben');
  await page.locator('dialog input[name="role auditor"]').click();
  await press(page, 'Save');
  await until('the role is taken away', async () => {
    await press(page, 'Check');
    return page.evaluate(() => document.body.innerText.includes('No, ben may not read the key /registry/pods/x.'));
  });
  await press(page, 'Delete ben');
  await page.locator('dialog button.bad').click();
  await misses(page, 'Edit ben');
  await until('ben is gone', () => page.$$eval('td strong', (names) => names.every(({ innerText }) => innerText !== 'ben')));
}, { expects }));

test('somebody with few rights is shown these, and refused the rest', () => visit(cluster, '#/users', async (page) => {
  await logIn(page, 'deploy', 'red-lighthouse');
  await sees(page, 'You see only yourself; root sees everybody.', 'deploy');
  await misses(page, 'anna');
  await go(page, '#/keys');
  await sees(page, 'You may read only these keys:', '/registry/');
  await press(page, 'config/checkout/', 'link');
  await sees(page, 'production.yaml');
  await go(page, '#/keys/config/flags');
  await sees(page, 'You do not have permission to do this');
  await go(page, '#/live');
  await sees(page, 'You may read only these keys:');
  await press(page, '/registry/', 'link');
  await sees(page, 'Live from node');
}, { expects }));

test('a user is told what is there for them, and never that there is nothing', async () => {
  const tokenOf = async (name, password) => ({ Authorization: `Bearer ${(await cluster.must('POST', '/v3/auth/authenticate', { name, password })).data.token}` });
  const root = await tokenOf(...sample.LOGIN);
  for (const [path, body] of [['role/add', { name: 'late' }], ['user/add', { name: 'bob', password: 'b' }], ['user/grant', { user: 'bob', role: 'late' }],
    ['role/grant', { name: 'late', perm: { permType: 'READ', key: btoa('invoices/5'), range_end: btoa('invoices/8') } }]]) {
    await cluster.must('POST', `/v3/auth/${path}`, body, root);
  }
  await cluster.must('DELETE', '/v1/kv/sessions/last-cleanup', undefined, root);
  const { data: seen } = await cluster.must('GET', '/v1/auth/policy', undefined, await tokenOf('bob', 'b'));
  assert.deepEqual([seen.all, seen.users, Object.keys(seen.roles)], [false, { bob: ['late'] }, ['late']]);
  await visit(cluster, '#/load', async (page) => {
    await logIn(page, 'bob', 'b');
    await sees(page, 'No reads or writes that you may see');
    await go(page, '#/leases');
    await sees(page, 'No leases on the keys that you may read');
    await go(page, '#/history');
    await sees(page, 'No deleted keys that you may read');

    const { data: { id } } = await cluster.must('POST', '/v1/leases', { ttl: 300 }, root);
    for (const at of [4, 5, 6, 7, 8]) await cluster.must('PUT', `/v1/kv/invoices/${at}${at === 6 ? `?lease=${id}` : ''}`, 'x', root);
    await go(page, '#/keys');
    await press(page, 'invoices/5 … invoices/8', 'link');
    await sees(page, /invoices\/\s+5\s+6\s+7(?!\s+8)/);
    await go(page, '#/leases');
    await sees(page, `${id}`, 'invoices/6');
    await cluster.must('POST', '/v1/txn', { then: [{ delete: { prefix: 'invoices/' } }] }, root);
    await go(page, '#/history');
    await sees(page, 'invoices/ · 3 keys', 'invoices/5, invoices/6, invoices/7');
  }, { expects });
});

test('a login is good at the other nodes when its own is killed', () => visit(cluster, '#/keys', async (page) => {
  await logIn(page, ...sample.LOGIN);
  await sees(page, 'config/');
  await until('the page may ask other nodes', () => page.evaluate(async () => (await import('/console/api.js')).session.roams));
  await cluster.kill(1);
  await press(page, 'config/', 'treeitem');
  await sees(page, 'checkout/', /Node 1 is down\. Showing data from node [23]\./, 'Log out root');
  await cluster.restart(1);
}, { expects: /net::ERR_|status of (40[013]|50[34])/ }));
