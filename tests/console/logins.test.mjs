// The life of a login: Log out ends its token on all nodes or says why not, and failovers and restarts do not end it.
// The console is read-only, as by default.

import assert from 'node:assert/strict';
import { generateKeyPairSync } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import {
  SCREEN_NAMES, closeBrowser, logIn, press, textOf, waitForNoText, waitForPreload, waitForText, withPage,
} from './browser.mjs';
import { Cluster, WORK, sleep, waitFor } from './cluster.mjs';

const PASSWORD = 'blue-anchor';
const STILL_VALID = 'The cluster did not end the token, so it is still valid.';
const UNCHECKED = 'No node can check your login without a quorum.';

after(closeBrowser);

// The browser logs each rejected request, and each one to a node that is down.
const expectedErrors = /net::ERR_|status of (401|50[34])/;

const storedToken = (page) => page.evaluate(() => sessionStorage.getItem('token'));

// Starts a cluster with authentication, logs in on its Cluster screen, and runs `action(page, cluster, token)`.
async function withLogin(name, flags, action) {
  const cluster = await Cluster.start(name, { flags: ['--bcrypt-cost', '4', ...flags] });
  try {
    await cluster.enableAuth({ root: [PASSWORD, 'root'] });
    await withPage(cluster, '', async (page) => {
      await logIn(page, 'root', PASSWORD);
      await waitForText(page, 'The cluster is healthy', 'Log out root');
      await waitForPreload(page);
      await action(page, cluster, await storedToken(page));
    }, { expectedErrors });
  } finally {
    await cluster.stop();
  }
}

// Returns the status of a linearizable read with `token` at node `id`.
async function readStatus(cluster, id, token) {
  const response = await fetch(`${cluster.origin(id)}/v1/kv?prefix=a`, { headers: { Authorization: `Bearer ${token}` } });
  await response.text();
  return response.status;
}

const waitForRejection = (cluster, ids, token) => waitFor(`nodes ${ids} reject the token`, async () =>
  (await Promise.all(ids.map((id) => readStatus(cluster, id, token)))).every((status) => status === 401));

test('logout ends the token and its watches on all nodes', () => withLogin('logout', [], async (page, cluster, token) => {
  const watch = await fetch(`${cluster.origin(3)}/v1/watch?prefix=a`, { headers: { Authorization: `Bearer ${token}` } });
  assert.equal(watch.status, 200);
  let isWatching = true;
  watch.text().catch(() => {}).finally(() => {
    isWatching = false;
  });

  await press(page, 'Log out root');
  await waitForRejection(cluster, cluster.ids, token);
  await waitFor('the watch has ended', () => !isWatching);
  await waitForText(page, 'Username');
  assert.doesNotMatch(await textOf(page), /still valid/);
}));

test('logout forgets the token at once, and uses another node if its own fails', () => withLogin('logout-failover', [], async (page, cluster, token) => {
  // The page's own node holds the request until the test fails it.
  await page.evaluate(() => {
    const { fetch: real } = window;
    const held = new Promise((_, reject) => {
      window.failLogout = () => reject(new TypeError('no response'));
    });
    window.fetch = (url, options) => (url === `${location.origin}/v1/auth/logout` ? held : real(url, options));
  });
  await press(page, 'Log out root');
  await waitForText(page, 'Username');
  assert.equal(await storedToken(page), '');
  assert.equal(await readStatus(cluster, 2, token), 200);

  await page.evaluate(() => window.failLogout());
  await waitForRejection(cluster, cluster.ids, token);
}));

test('logout without a quorum says that the token is still valid', () => withLogin('logout-no-quorum', [], async (page, cluster) => {
  await cluster.kill(2);
  await cluster.kill(3);
  // A dialog may cover the menu by now.
  await page.$eval('[title="Log out root"]', (node) => node.click());
  await waitFor('the login dialog has the warning', async () => (await textOf(page, 'dialog').catch(() => '')).includes(STILL_VALID));
  assert.equal(await storedToken(page), '');

  await Promise.all([2, 3].map((id) => cluster.restart(id)));
  await logIn(page, 'root', PASSWORD);
  await waitForNoText(page, STILL_VALID);
}));

test('logout counts a rejected token as ended, but not one that no node can end', () => withLogin('logout-responses', [], async (page) => {
  // Each node gives the same response.
  const isEnded = (...response) => page.evaluate(async (password, status, code) => {
    const [{ logIn, logOut }, { fetch: real }] = [await import('/console/api.js'), window];
    window.fetch = async (url, options) =>
      (url.endsWith('/v1/auth/logout') ? Response.json({ error: { code } }, { status }) : real(url, options));
    await logIn('root', password);
    const result = await logOut();
    window.fetch = real;
    return result.isEnded;
  }, PASSWORD, ...response);
  assert.equal(await isEnded(401, 'invalid_token'), true);
  assert.equal(await isEnded(404, 'unknown_route'), false);
  assert.equal(await isEnded(409, 'upgrade_incomplete'), false);
  assert.equal(await isEnded(504, 'outcome_unknown'), false);
}));

test('logout says when a JWT expires', () => {
  const file = join(WORK, 'jwt.key');
  const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });
  writeFileSync(file, privateKey.export({ type: 'pkcs8', format: 'pem' }), { mode: 0o600 });

  return withLogin('logout-jwt', ['--auth-token', `jwt,priv-key=${file},sign-method=RS256,ttl=1h`], async (page, _, token) => {
    const { exp } = JSON.parse(Buffer.from(token.split('.')[1], 'base64url'));
    const expiry = await page.evaluate(async (ms) => (await import('/console/dom.js')).time(ms), exp * 1_000);
    await press(page, 'Log out root');
    await waitForText(page, `A JWT cannot be ended, so it is still valid until ${expiry}.`);
    assert.equal(await storedToken(page), '');
  });
});

test('login that is in use survives the loss of its node after more than the TTL', () => {
  const ttl = 15;
  return withLogin('login-failover', ['--auth-token-ttl', `${ttl}`], async (page, cluster, token) => {
    // The screen polls its own node. Only time can make the other nodes expire the token.
    await sleep(1_500 * ttl);
    await cluster.kill(1);
    await waitForText(page, /Node 1 is down\. Showing data from node [23]\./, 'The cluster is available, with 1 warning');
    await sleep(1_500 * ttl);

    await cluster.restart(1);
    await waitForText(page, 'The cluster is healthy', 'Log out root');
    await waitForNoText(page, 'Showing data from');
    assert.equal(await storedToken(page), token);
  });
});

test('login survives a restart of all nodes', () => withLogin('login-restart', [], async (page, cluster, token) => {
  await cluster.stop();
  await waitForText(page, 'No node is responding');
  await Promise.all(cluster.ids.map((id) => cluster.restart(id)));
  await waitForText(page, 'The cluster is healthy', 'Log out root');
  assert.equal(await storedToken(page), token);
}));

test('login is kept while no node can check it, and resumes without the password', () => withLogin('login-unchecked', [], async (page, _, token) => {
  // Every node responds as a restarted one does until it has caught up.
  await page.evaluate(() => {
    const { fetch: real } = window;
    window.fetch = async () => Response.json({ error: { code: 'unavailable', message: 'no leader' } }, { status: 503 });
    window.catchUp = () => {
      window.fetch = real;
    };
  });
  await waitForText(page, UNCHECKED);
  assert.equal(await storedToken(page), token);

  await page.evaluate(() => window.catchUp());
  await waitForNoText(page, UNCHECKED);
  await waitForText(page, 'The cluster is healthy', 'Log out root');
  assert.equal(await storedToken(page), token);
}));

test('node that is closed to other hosts shows its message instead of a login form', async () => {
  // The tests have only loopback, so the page receives the refusal from a stub.
  function before() {
    const { fetch: real } = window;
    const error = { code: 'remote_access_denied', message: 'run kvorum setup, or start the node with --insecure' };
    window.fetch = async (url, options) => (url.includes('/v1/') ? Response.json({ error }, { status: 401 }) : real(url, options));
  }

  const cluster = await Cluster.start('closed', { size: 1 });
  try {
    for (const screen of SCREEN_NAMES) {
      await withPage(cluster, `#/${screen}`, async (page) => {
        await waitForText(page, 'Run kvorum setup, or start the node with --insecure');
        assert.equal(await page.$('dialog'), null, screen);
      }, { before });
    }
  } finally {
    await cluster.stop();
  }
});
