// A change of user, and logins with JWTs. No node can end a JWT, so only the console can keep a tab from using it.

import assert from 'node:assert/strict';
import { generateKeyPairSync } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import {
  allowWriting, closeBrowser, fill, go, logIn, press, serveFiles, textOf, waitForNoText, waitForText, withPage,
} from './browser.mjs';
import { Cluster, WORK, waitFor } from './cluster.mjs';

const ROOT = ['root', 'blue-anchor'];
const ANNA = ['anna', 'quiet-harbour'];
const OUTDATED = 'Users or roles have changed';
const expectedErrors = /status of 40[0134]/;

const keyFile = join(WORK, 'user-change.key');
const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });
writeFileSync(keyFile, privateKey.export({ type: 'pkcs8', format: 'pem' }), { mode: 0o600 });
const flags = ['--console', 'full', '--bcrypt-cost', '4', '--auth-token', `jwt,priv-key=${keyFile},sign-method=RS256,ttl=1h`];
const cluster = await Cluster.start('user-change', { size: 1, flags });
await cluster.put('private/plan', 'classified');
await cluster.put('public/note', 'hello');
await cluster.enableAuth({ root: [ROOT[1], 'root'], anna: [ANNA[1], 'author'] }, { author: [['READWRITE', 'public/']] });

after(closeBrowser);
after(() => cluster.stop());

const tokenOf = async (name, password) => (await cluster.requestOk('POST', '/v3/auth/authenticate', { name, password })).data.token;
const asRoot = async (method, path, body) => cluster.request(method, path, body, { Authorization: `Bearer ${await tokenOf(...ROOT)}` });
const outdateTokens = () => asRoot('POST', '/v3/auth/role/add', { name: `role-${Date.now()}` });
const storageOf = (page) => page.evaluate(() => ({ ...sessionStorage }));

// Opens a tab with the given `sessionStorage`, as duplicating or restoring a tab does.
async function openTab(page, hash, stored) {
  const tab = await page.browserContext().newPage();
  await tab.setViewport(page.viewport());
  if (process.env.CONSOLE_FILES) await serveFiles(tab);
  await tab.evaluateOnNewDocument((all) => Object.assign(sessionStorage, all), stored);
  await tab.goto(`${cluster.origin(1)}/console/${hash}`);
  return tab;
}

async function openAsRoot(page) {
  await logIn(page, ...ROOT);
  await waitForText(page, 'classified');
  await allowWriting(page);
}

async function assertCleared(page) {
  await waitForNoText(page, 'classified', 'private/', 'Disable editing', 'Log out root');
  assert.doesNotMatch(`${page.url()} ${await page.title()} ${JSON.stringify(await storageOf(page))}`, /private|classified|root/);
}

// Submits a new key with a token that is outdated.
async function saveOutdated(page, name) {
  await press(page, 'New key');
  await fill(page, 'input[name=name]', name);
  await fill(page, 'textarea', 'typed by root');
  await outdateTokens();
  await press(page, 'Save');
  await waitForText(page, 'Username');
}

// The form below the login dialog has fields of the same names.
async function logInOverForm(page, name, password) {
  await fill(page, '[aria-label="Log in"] [name=name]', name);
  await fill(page, '[aria-label="Log in"] [name=password]', password);
  await page.locator('[aria-label="Log in"] button.main').click();
}

test('logout clears every tab of that user, and no other', () => withPage(cluster, '#/keys/private/plan', async (page) => {
  await openAsRoot(page);
  const stored = { ...(await storageOf(page)), undo: JSON.stringify({ user: 'root', rows: ['classified'] }) };
  const other = await openTab(page, '#/keys/public/note', {});
  await logIn(other, ...ANNA);
  await waitForText(other, 'hello');
  const copy = await openTab(page, '#/keys/private/plan', stored);
  await waitForText(copy, 'classified');
  await allowWriting(copy);

  await page.bringToFront();
  await press(page, 'Log out root');
  await assertCleared(page);
  await assertCleared(copy);
  assert.equal((await storageOf(copy)).token, '');
  await waitForText(other, 'hello', 'Log out anna');

  const restored = await openTab(page, '#/keys/private/plan', stored);
  await waitForText(restored, 'Username');
  await assertCleared(restored);
}, { expectedErrors }));

test('expired login can be logged out, also if it has no name', () => withPage(cluster, '#/keys/private/plan', async (page) => {
  for (const hasName of [true, false]) {
    await logIn(page, ...ROOT);
    await go(page, '#/keys/private/plan');
    await waitForText(page, 'classified');

    // A simple token or the cluster secret does not name its user.
    await page.evaluate(async (user) => {
      (await import('/console/session.js')).setLogin(user, 'expired');
      sessionStorage.undo = JSON.stringify({ user, rows: ['classified'] });
    }, hasName ? 'root' : '');
    await page.keyboard.press('r');
    await waitForText(page, 'Username');
    await press(page, 'Cancel');
    await waitForNoText(page, 'Username');
    assert.match(await textOf(page, '#tools'), /Log in\s+Log out/);

    await page.setViewport({ width: 375, height: 800 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375, 'both items fit a phone');
    await page.setViewport({ width: 1280, height: 800 });

    await page.locator('[title^="Log out"]').click();
    await assertCleared(page);
    await waitForNoText(page, 'Log out');
  }
}, { expectedErrors }));

test('another user gets a cleared screen, and does not finish the form', () => withPage(cluster, '#/keys/private/plan', async (page) => {
  await openAsRoot(page);
  await saveOutdated(page, 'public/abandoned');
  await logInOverForm(page, ...ANNA);
  await waitForText(page, 'Log out anna', 'You can read only these keys:');
  await assertCleared(page);
  assert.equal(await page.$('dialog[open]'), null);
  assert.equal((await asRoot('GET', '/v1/kv/public/abandoned')).status, 404);
}, { expectedErrors }));

test('same user finishes the form, also with a new JWT instead of the password', () => withPage(cluster, '#/keys/private/plan', async (page) => {
  await openAsRoot(page);
  await saveOutdated(page, 'public/finished');
  assert.match(await page.title(), /^Stale/);
  await logInOverForm(page, '', await tokenOf(...ROOT));
  await waitForText(page, 'Saved', 'Disable editing');
  assert.equal((await asRoot('GET', '/v1/kv/public/finished')).text, 'typed by root');
}, { expectedErrors }));

test('form that outdates its own JWT finishes after one login', () => withPage(cluster, '#/users', async (page) => {
  await logIn(page, ...ROOT);
  await waitForText(page, 'Authentication is enabled.');
  await allowWriting(page);
  await press(page, 'New user');
  await fill(page, 'dialog input[name=name]', 'ben');
  await fill(page, 'dialog input[name=password]', 'grey-heron');
  for (const role of ['author', 'root']) await page.locator(`dialog input[name="role ${role}"]`).click();
  await press(page, 'Save');

  await waitForText(page, OUTDATED);
  await logInOverForm(page, ...ROOT);
  await waitForText(page, /ben\s+(author, root|root, author)/);
  await waitFor('all dialogs have closed', async () => !(await page.$('dialog[open]')));
  assert.doesNotMatch(JSON.stringify(await storageOf(page)), new RegExp(ROOT[1]));
}, { expectedErrors }));

test('wrong token is reported as such, and is not stored', () => withPage(cluster, '#/keys', async (page) => {
  for (const token of ['密码abc', 'abc']) {
    await logIn(page, '', token);
    await waitForText(page, 'Invalid token or cluster secret');
    assert.ok(!(await storageOf(page)).token);
    await page.reload();
  }
  await logIn(page, ...ROOT);
  await go(page, '#/keys/public/note');
  await waitForText(page, 'hello');
  assert.doesNotMatch(await textOf(page), /not responding/);
}, { expectedErrors }));
