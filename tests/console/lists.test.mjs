// The Live, Leases and Users screens: a list or search covers everything or says what it omits, and a change does only
// what its form shows.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import {
  allowWriting, closeBrowser, fill, go, logIn, press, textOf, waitForNoText, waitForText, withPage,
} from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';

const cluster = await Cluster.start('lists', { size: 1, flags: ['--console', 'full', '--bcrypt-cost', '4'] });

after(closeBrowser);
after(() => cluster.stop());

const range = (length) => Array.from({ length }, (_, at) => at);
const listed = (page) => page.$$eval('tbody td:nth-child(3) a', (keys) => keys.map(({ textContent }) => textContent));

// Typing and looking up accessible names are slow on pages with long tables.
const paste = (page, selector, text) => page.$eval(selector, (input, value) => {
  input.value = value;
  input.dispatchEvent(new Event('input'));
}, text);
const search = (page, text) => paste(page, '[type=search]', text);
const filter = (page, text) => paste(page, '.bar input:not([type])', text);
const click = (page, label) => page.$$eval('main :is(a, button)', (all, text) => all.find(({ textContent }) => textContent === text).click(), label);

// Live.

test('changes that no longer fit in Live get a row, also under a filter', () => withPage(cluster, '#/live/many/', async (page) => {
  await waitForText(page, 'Live from node');
  await click(page, 'Pause');
  const revisions = [];
  for (const batch of range(30)) {
    const then = range(100).map((at) => ({ put: { key: `many/${100 * batch + at}`, value: 'x' } }));
    revisions.push((await cluster.requestOk('POST', '/v1/txn', { then })).data.revision);
  }
  await waitForText(page, 'Buffer full');
  await click(page, 'Resume');

  const gap = `1,000 older changes in revisions ${revisions[0]} to ${revisions[9]}`;
  await waitForText(page, '2,000 of 3,000 changes', gap);
  await filter(page, 'many/999');
  await waitForText(page, '0 of 3,000 changes', gap);
  await click(page, 'See them in History');
  await waitForText(page, 'many/0');
}));

test('Back returns to the list and the filter of Live, with the changes made meanwhile', () => withPage(cluster, '#/live/back/', async (page) => {
  await waitForText(page, 'Live from node');
  await cluster.put('back/0', 'wanted');
  await filter(page, 'wanted');
  await waitForText(page, 'back/0');
  await click(page, 'back/0');
  await waitForNoText(page, 'Live from node');
  await cluster.put('back/1', 'wanted');
  await cluster.put('back/hidden', 'other');
  await page.goBack();
  await waitForText(page, '2 of 3 changes');
  assert.deepEqual(await listed(page), ['back/1', 'back/0']);

  await go(page, '#/live/elsewhere/');
  await waitForText(page, 'No changes to show');
  await cluster.put('back/2', 'wanted');
  await page.goBack();
  await waitForText(page, '3 of 4 changes');
  assert.deepEqual(await listed(page), ['back/2', 'back/1', 'back/0']);
}));

test('Live is not stale if only its request for the status has failed', () => withPage(cluster, '#/keys', async (page) => {
  await page.evaluate(() => {
    const send = window.fetch;
    const failure = () => Response.json({ error: { code: 'overloaded', message: 'busy' } }, { status: 429 });
    window.fetch = async (url, options) => (url.endsWith('/v1/status') ? failure() : send(url, options));
  });
  await go(page, '#/live/fine/');
  await waitForText(page, 'Live from node');
  assert.doesNotMatch(await page.title(), /Stale/);
}));

test('filter of Live covers whole values', () => withPage(cluster, '#/live/long/', async (page) => {
  await waitForText(page, 'Live from node');
  await cluster.put('long/text', `${'x'.repeat(1_000_000)} Needle`);
  await cluster.put('long/binary', Buffer.concat([Buffer.alloc(500, 0xff), Buffer.from('needle')]));
  await cluster.put('long/other', 'x'.repeat(500));
  await waitForText(page, '3 of 3 changes');
  await filter(page, 'needle');
  assert.deepEqual(await listed(page), ['long/binary', 'long/text']);
}));

// Leases.

const LOCKS = '[aria-label="Locks and elections"] tbody';

// Takes a lock with the lease `id`.
const lock = (name, id) => cluster.put(`${name}/${id.toString(16)}`, `holder of ${name}`, `?lease=${id}`);

async function grant(id, ttl) {
  await cluster.requestOk('POST', '/v1/leases', { id, ttl });
  await cluster.put(`first/${id}`, 'x', `?lease=${id}`);
}

test('search covers all leases and all of their keys', async () => {
  await Promise.all(range(150).map((at) => grant(1_000 + at, 600)));
  await grant(9_000, 3_600);
  await lock('locks/nightly', 9_000);
  await Promise.all(range(120).map((at) => cluster.put(`owned/${1_000 + at}`, 'x', '?lease=9000')));

  await withPage(cluster, '#/leases', async (page) => {
    await waitForText(page, '151 leases');
    await search(page, 'nightly');
    await waitForText(page, 'Locks and elections', 'holder of locks/nightly');
    await search(page, 'owned/1119');
    await waitForText(page, /9000[^]*owned\/1119/);
    await search(page, 'absent');
    await waitForText(page, 'No lease or lock matches this search');

    await search(page, 'first/');
    await waitForText(page, 'Showing 100 of 151.');
    await click(page, 'Show more');
    await waitForText(page, 'first/9000');
  });
});

test('listed lease shows a new lock and a renewal', async () => {
  await grant(9_001, 3_600);

  // The page's clock runs ahead, so that the time left falls unless the page reads it again.
  const before = 'window.skew = 0; { const { now } = Date; Date.now = () => now() + window.skew; }';
  await withPage(cluster, '#/leases/9001', async (page) => {
    await waitForText(page, 'first/9001', 'of 1 hr');
    await page.evaluate('window.skew = 20 * 60_000');
    await cluster.requestOk('POST', '/v1/leases/9001/keep-alive');
    await lock('locks/renewed', 9_001);
    await waitForText(page, 'holder of locks/renewed', /(59 min.*|1 hr) of 1 hr/);
  }, { before });
});

test("double click on Revoke in a lock's row revokes its lease once", async () => {
  await grant(9_002, 3_600);
  await lock('locks/stuck', 9_002);
  await withPage(cluster, '#/leases/9002', async (page) => {
    const deletions = [];
    page.on('request', (request) => request.method() === 'DELETE' && deletions.push(request.url()));
    await allowWriting(page);
    await waitForText(page, 'holder of locks/stuck');
    assert.match(await textOf(page, LOCKS), /9002[^]*Revoke/);
    await page.locator(`${LOCKS} button`).click({ count: 2 });
    await waitForText(page, 'This releases locks/stuck.');
    await page.locator('dialog:last-of-type button.bad').click({ count: 2 });
    await waitFor('the lease is gone', async () => (await cluster.get('first/9002')) === null);
    await waitForNoText(page, 'holder of locks/stuck');
    assert.deepEqual([deletions.length, await page.$('dialog')], [1, null]);
  }, { expectedErrors: /status of 404/ });
});

// Users.

const change = (path, body) => cluster.requestOk('POST', `/v3/auth/${path}`, body);
const policy = async () => (await cluster.requestOk('GET', '/v1/auth/policy')).data;

test('granting a permission keeps the one on the same keys', async () => {
  await change('role/add', { name: 'reports' });
  await withPage(cluster, '#/users', async (page) => {
    await allowWriting(page);
    for (const [extent, key, end] of [['prefix', 'reports/', 'reports0'], ['key', 'reports/', ''], ['all', '\0', '\0']]) {
      await press(page, 'Grant a permission to reports');
      await page.select('dialog select[name=permType]', 'WRITE');
      await fill(page, 'dialog input[name=start]', 'reports/');
      await page.select('dialog select[name=extent]', extent);
      // The page has not seen this permission yet.
      await change('role/grant', { name: 'reports', perm: { permType: 'READ', key: btoa(key), range_end: btoa(end) } });
      await press(page, 'Save');
      await waitForNoText(page, 'Cancel');
    }
  });
  assert.deepEqual((await policy()).roles.reports.map(({ permission }) => permission), Array(3).fill('read_write'));
});

test('password for a user who was created without one is refused', async () => {
  await change('user/add', { name: 'gateway', options: { no_password: true } });
  await withPage(cluster, '#/users', async (page) => {
    await allowWriting(page);
    await press(page, 'Edit gateway');
    await fill(page, 'dialog input[name=password]', 'new');
    await page.locator('dialog input[name="role reports"]').click();
    await press(page, 'Save');
    await waitForText(page, 'was created without a password');
  });
  assert.deepEqual((await policy()).users.gateway, []);
});

test('users are searched and paged', async () => {
  await Promise.all(range(210).map((at) => change('user/add', { name: `user-${100 + at}`, options: { no_password: true } })));
  await change('user/grant', { user: 'user-308', role: 'reports' });
  await withPage(cluster, '#/users', async (page) => {
    await waitForText(page, 'Showing 100 of 211.');
    await search(page, 'REPORTS');
    await waitForText(page, 'user-308');
    await search(page, 'absent');
    await waitForText(page, 'No user or role matches this search');
    await search(page, 'user-');
    for (const n of [100, 200]) {
      await waitForText(page, `Showing ${n} of 210.`);
      await click(page, 'Show more');
    }
    await waitForText(page, 'user-309');
  });
});

test('user form saves what it shows after a partial failure', () => withPage(cluster, '#/users', async (page) => {
  // Toggles the roles and saves. The request that names the role `failing` is rejected.
  async function save(roles, failing) {
    await page.evaluate((role) => Object.assign(window, { failing: role }), failing);
    for (const role of roles) await page.locator(`dialog input[name="role ${role}"]`).click();
    await page.locator('dialog button.main').click();
    await (failing ? waitForText(page, 'Only part of the change was saved') : waitForNoText(page, 'Cancel'));
    return (await policy()).users.carla.toSorted();
  }

  await page.evaluate(() => {
    const send = window.fetch;
    const rejection = () => Response.json({ code: 9, message: 'rejected' }, { status: 400 });
    window.fetch = async (url, options) => (options.body?.includes(`"${window.failing}"`) ? rejection() : send(url, options));
  });
  await allowWriting(page);
  await waitForText(page, 'New user');
  await search(page, 'carla');

  await press(page, 'New user');
  await fill(page, 'dialog input[name=name]', 'carla');
  assert.deepEqual(await save(['root', 'reports'], 'reports'), ['root']);
  assert.deepEqual(await save(['root', 'reports']), []);

  await press(page, 'Edit carla');
  assert.deepEqual(await save(['root', 'reports'], 'reports'), ['root']);
  assert.deepEqual(await save(['root', 'reports']), []);

  for (const role of ['root', 'reports']) await change('user/grant', { user: 'carla', role });
  await waitForText(page, /carla\s+(reports, root|root, reports)/);
  await press(page, 'Edit carla');
  assert.deepEqual(await save(['root', 'reports'], 'root'), ['root']);
  // A role that another client grants meanwhile is kept.
  await change('user/grant', { user: 'carla', role: 'kvorum:monitoring' });
  assert.deepEqual(await save(['root', 'reports']), ['kvorum:monitoring', 'reports', 'root']);
}));

// The remaining tests need authentication.

test('form that would take the role of root changes nothing', async () => {
  await cluster.enableAuth({ root: ['old', 'root'], ben: ['ben', 'other'] }, { other: [['READ', 'other/']] });
  await withPage(cluster, '#/users', async (page) => {
    await logIn(page, 'root', 'old');
    await waitForText(page, 'Authentication is enabled.');
    await allowWriting(page);
    await search(page, 'root');
    await press(page, 'Edit root');
    await fill(page, 'dialog input[name=password]', 'new');
    for (const role of ['root', 'reports']) await page.locator(`dialog input[name="role ${role}"]`).click();
    await press(page, 'Save');
    await waitFor('the form has failed', () => page.$$eval('dialog', (all) => all.length > 1 || all[0].querySelector('.error').innerText));
  }, { expectedErrors: /status of 40[01]/ });

  const { data: { token } } = await change('authenticate', { name: 'root', password: 'old' });
  const { data } = await cluster.requestOk('GET', '/v1/auth/policy', undefined, { Authorization: `Bearer ${token}` });
  assert.deepEqual(data.users.root, ['root']);
});

test("Back does not show the last user's changes", () => withPage(cluster, '#/live/', async (page) => {
  await logIn(page, 'root', 'old');
  await waitForText(page, 'Live from node');
  await cluster.requestOk('PUT', '/v1/kv/secret', 'x', { Authorization: `Basic ${btoa('root:old')}` });
  await waitForText(page, '1 of 1 changes');
  await go(page, '#/leases');
  await press(page, 'Log out root');
  await logIn(page, 'ben', 'ben');
  await waitForText(page, 'Leases with keys that you cannot read are omitted');
  await page.goBack();
  await waitForText(page, 'You can read only these keys:');
  assert.doesNotMatch(await textOf(page), /secret|1 of 1 changes/);
}, { expectedErrors: /status of 40[13]/ }));
