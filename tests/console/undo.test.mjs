// Recent deletions, comparison of two points in time, and undo.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { after, test } from 'node:test';

import { PHONE, a11yViolations, allowWriting, closeBrowser, fill, go, press, pressUndo, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { BINARY, Cluster, waitFor } from './cluster.mjs';

const cluster = await Cluster.start('undo', { size: 1, flags: ['--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

// The browser logs this for an expired lease.
const expectedErrors = /status of 404.*leases/;

const revision = async () => (await cluster.requestOk('GET', '/v1/status')).data.revision;
const remove = (prefix) => cluster.requestOk('POST', '/v1/txn', { then: [{ delete: { prefix } }] });
const putMany = (prefix, length) => cluster.requestOk('POST', '/v1/batch',
  { operations: Array.from({ length }, (_, at) => ({ put: { key: `${prefix}${at}`, value: `was ${at}` } })) });

test('empty screens show how to get started', () => withPage(cluster, '#/keys', async (page) => {
  await waitForText(page, 'No keys yet', 'kvorum put greeting hello');
  await go(page, '#/history');
  await waitForText(page, 'No deleted keys');
}));

test('deleted prefix is found and restored, except for keys written since', async () => {
  await putMany('shop/prices/', 100);
  await cluster.requestOk('PUT', '/v1/kv/shop/prices/%FF', new Uint8Array([255, 0]));
  await remove('shop/');
  await cluster.put('shop/prices/1', 'written before the comparison');
  await withPage(cluster, '#/history', async (page) => {
    await waitForText(page, /Recently deleted.*Compare two points in time/s, 'shop/prices/ · 101 keys');
    await press(page, 'Review and undo', 'link');
    await waitForText(page, 'skipped: modified since', 'to undo this here, or run:', /kvorum undo shop\/prices\/ --revision \d+/);
    await page.locator('summary').click();
    await waitForText(page, 'was 0');
    assert.deepEqual(await a11yViolations(page), []);
    await page.locator('main ::-p-aria(Enable editing)').click();
    await waitForText(page, 'Disable editing');
    await pressUndo(page, 'Undo 100 changes');
    await cluster.put('shop/prices/2', 'written during the confirmation');
    await press(page, 'Undo');
    await waitForText(page, '99 changes were undone. Skipped because another client modified them: 1.', 'already undone');
    await waitForNoText(page, 'Undo 100 changes');
  });
  const { items } = (await cluster.requestOk('GET', '/v1/kv?prefix=shop/')).data;
  assert.deepEqual(items.filter(({ value }) => !value?.startsWith('was ')).map(({ value, value_base64: bytes }) => value ?? bytes),
    ['written before the comparison', 'written during the confirmation', '/wA=']);
  assert.equal(items.length, 101);
});

test('comparison is undone, keeping the leases that still exist', async () => {
  const [live, expired] = [await cluster.lease(300), await cluster.lease(300)];
  await cluster.put('app/changed', 'old', `?lease=${live}`);
  await cluster.put('app/expired', 'old', `?lease=${expired}`);
  await cluster.put('app/same', 'old');
  const from = await revision();
  for (const [key, value] of [['app/changed', 'new'], ['app/created', 'new'], ['app/same', 'old'], ['other', 'new']]) await cluster.put(key, value);
  await cluster.requestOk('DELETE', `/v1/leases/${expired}`);
  await withPage(cluster, '#/history', async (page) => {
    await allowWriting(page);
    await fill(page, '[name=start]', 'app/');
    await fill(page, '[name=from]', `${from}`);
    await press(page, 'Compare');
    await waitForText(page, 'Undo 1 change', 'skipped: newly created', 'skipped: lease expired');
    await page.locator('[name=unleased]').click();
    await page.locator('[name=exact]').click();
    await press(page, 'Compare');
    await waitForText(page, 'Undo 3 changes');
    assert.match(await textOf(page, '.differences'), /^changed\sapp\/changed\s+created\sapp\/created\s+deleted\sapp\/expired\s*$/);
    await pressUndo(page, 'Undo 3 changes');
    await waitForText(page, 'will be reverted, regardless of who made them. Later writes are kept.', 'Newly created keys to be deleted: 1', 'never expire: 1');
    await press(page, 'Undo');
    await waitForText(page, '3 changes were undone.', 'No keys differ');
  }, { expectedErrors });
  const { items } = (await cluster.requestOk('GET', '/v1/kv?prefix=app/')).data;
  assert.deepEqual(items.map(({ key, value, lease }) => [key, value, lease]),
    [['app/changed', 'old', live], ['app/expired', 'old', undefined], ['app/same', 'old', undefined]]);
  assert.equal(await cluster.get('other'), 'new');
});

test('lease-only change is undone, unless the old lease has expired', async () => {
  const [live, expired] = [await cluster.lease(300), await cluster.lease(300)];
  const leases = { bare: [null, live], ended: [expired, null], freed: [live, null] };
  const write = (at) => Promise.all(Object.entries(leases).map(([key, both]) => cluster.put(`moved/${key}`, 'same', both[at] ? `?lease=${both[at]}` : '')));
  await write(0);
  const from = await revision();
  await write(1);
  await cluster.requestOk('DELETE', `/v1/leases/${expired}`);
  await withPage(cluster, `#/history?prefix=moved/&from=${from}&unleased`, async (page) => {
    await waitForText(page, /kvorum undo moved\/ --since \d+ --until \d+ --include-expired/);
    await allowWriting(page);
    await pressUndo(page, 'Undo 2 changes');
    await press(page, 'Undo');
    await waitForText(page, '2 changes were undone.', 'No keys differ');
  }, { expectedErrors });
  assert.deepEqual((await cluster.requestOk('GET', '/v1/kv?prefix=moved/')).data.items.map(({ lease }) => lease), [undefined, undefined, live]);
});

test('keys with expired leases are omitted from recent deletions', async () => {
  const [live, expired] = [await cluster.lease(300), await cluster.lease(300)];
  await cluster.put('leased', 'x', `?lease=${live}`);
  await remove('leased');
  await cluster.put('mixed/plain', 'x');
  await cluster.put('mixed/leased', 'x', `?lease=${expired}`);
  await remove('mixed/');
  for (let at = 0; at < 25; at += 1) {
    await cluster.put('lock', '', `?lease=${expired}`);
    await remove('lock');
  }
  await cluster.requestOk('DELETE', `/v1/leases/${expired}`);
  await withPage(cluster, '#/history', async (page) => {
    await waitForText(page, 'Recently deleted');
    assert.deepEqual(await page.$$eval('td strong', (all) => all.slice(0, 2).map(({ innerText }) => innerText)), ['mixed/', 'leased']);
  }, { expectedErrors });
});

test('time resolves to a revision, and one before the history is compared but not undone', async () => {
  await cluster.put('timed', 'old');
  const from = await revision();
  const recordedAt = await waitFor('the node has recorded the revision time', async () => (await cluster.requestOk('GET', `/v1/revision?revision=${from}`)).data.time_ms);
  await cluster.put('timed', 'new');
  await withPage(cluster, `#/history?prefix=timed&from=${new Date(recordedAt).toISOString()}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, `From revision ${from} `, 'Undo 1 change');
    await go(page, '#/history?prefix=timed&from=2d&exact');
    await waitForText(page, 'The history starts at revision 1', /created\stimed/);
    assert.doesNotMatch(await textOf(page), /Undo \d|kvorum undo/);
    await go(page, '#/history?from=soon');
    await waitForText(page, '“soon” is neither a revision nor a time.');
  });
});

test('oversized undo shows the CLI command instead', async () => {
  await putMany("it's many/", 1_001);
  await remove("it's many/");
  await withPage(cluster, '#/history', async (page) => {
    await allowWriting(page);
    await waitForText(page, '1,001 keys');
    await press(page, 'Review and undo', 'link');
    await waitForText(page, 'Too many changes to show', "kvorum undo 'it'\\''s many/' --revision");
    assert.doesNotMatch(await textOf(page), /Undo \d/);
    await page.setViewport({ width: PHONE.width, height: PHONE.height });
    assert.equal(await page.evaluate(() => document.scrollingElement.scrollWidth), PHONE.width);
  }, { expectedErrors });
});

test('undo command quotes the prefix exactly, or is omitted', () => withPage(cluster, '#/history', async (page) => {
  for (const [key, word] of [['-dash', / -- '-dash'$/], ["a\\b'c", /^kvorum undo 'a'\\\\'b'\\''c' --/]]) {
    await cluster.put(key, 'old');
    const from = await revision();
    await remove(key);
    await go(page, `#/history?prefix=${encodeURIComponent(key)}&from=${from}`);
    await waitForText(page, `--revision ${from + 1} `);
    const command = await textOf(page, '.code pre');
    assert.match(command, word);
    execFileSync('sh', ['-c', command.replace('kvorum undo', '"$0" undo --yes'), BINARY],
      { stdio: 'pipe', env: { HOME: cluster.dir } });
    assert.equal(await cluster.get(key), 'old');
  }
  await cluster.put('\0zero', 'old');
  const from = await revision();
  await remove('\0zero');
  await go(page, `#/history?prefix=%00&from=${from}`);
  await waitForText(page, 'No command is available for a prefix that contains a NUL byte.');
  assert.doesNotMatch(await textOf(page), /kvorum undo/);
}, { expectedErrors }));

const itemsOf = async (prefix) => (await cluster.requestOk('GET', `/v1/kv?prefix=${prefix}`)).data.items;

// From here on, revisions have the 16 digits that a bump can give them.
test('undo works after a revision bump, and respects a later put followed by a delete', async () => {
  await cluster.requestOk('POST', '/v1/bump-revision', { revision: 1_798_368_904_567_008 });
  await putMany('admins/', 5);
  await remove('admins/');
  const to = await revision();
  const putAndDelete = async (key) => {
    await cluster.put(key, 'later');
    await remove(key);
  };
  await withPage(cluster, '#/history', async (page) => {
    await allowWriting(page);
    await waitForText(page, 'admins/ · 5 keys');
    await putAndDelete('admins/1');
    await press(page, 'Review and undo', 'link');
    await waitForText(page, `From revision ${to - 1} `, /admins\/1\s*skipped: modified since/);
    await pressUndo(page, 'Undo 4 changes');
    await putAndDelete('admins/2');
    // This write lands between the page's last check and its transaction.
    await page.exposeFunction('interfere', () => putAndDelete('admins/3'));
    await page.evaluate(() => {
      const send = window.fetch;
      window.fetch = async (url, options) => {
        if (options.headers['Idempotency-Key']) {
          window.fetch = send;
          await window.interfere();
        }
        return send(url, options);
      };
    });
    await press(page, 'Undo');
    await waitForText(page, '2 changes were undone. Skipped because another client modified them: 2.');
    await page.setViewport({ width: PHONE.width, height: PHONE.height });
    assert.equal(await page.evaluate(() => document.scrollingElement.scrollWidth), PHONE.width);
  });
  assert.deepEqual((await itemsOf('admins/')).map(({ key }) => key), ['admins/0', 'admins/4']);
});

test('put followed by a delete is detected in a truncated change list', async () => {
  await putMany('wide/', 1);
  await cluster.put('wide/kept', 'old');
  await remove('wide/');
  const to = await revision();
  await putMany('wide/', 1_100);
  await remove('wide/');
  await withPage(cluster, `#/history?prefix=wide/&from=${to - 1}&to=${to}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, 'Undo 1 change', /wide\/0\s*skipped: modified since/);
  });
});

test('leased keys are skipped by default, and otherwise restored in order at separate revisions', async () => {
  const lease = await cluster.lease(300);
  const contenders = ['job/lock/c', 'job/lock/a', 'job/lock/b'];
  for (const key of [...contenders, contenders[0]]) await cluster.put(key, '', `?lease=${lease}`);
  await cluster.put('job/mode', 'green');
  const from = await revision();
  await remove('job/');
  await cluster.put('job/held', '', `?lease=${lease}`);
  await withPage(cluster, `#/history?prefix=job/&from=${from}&exact`, async (page) => {
    await allowWriting(page);
    await waitForText(page, ...[...contenders, 'job/held'].map((key) => new RegExp(`${key}\\s*skipped: has a lease and may be a lock`)));
    await pressUndo(page, 'Undo 1 change');
    await press(page, 'Undo');
    await waitForText(page, '1 change was undone.');
    assert.deepEqual((await itemsOf('job/')).map(({ key }) => key), ['job/held', 'job/mode']);
    await go(page, `#/history?prefix=job/&from=${from}&leased`);
    await pressUndo(page, 'Undo 3 changes');
    await waitForText(page, 'can acquire or release a lock: 3');
    await press(page, 'Undo');
    await waitForText(page, '3 changes were undone.');
  });
  const queue = (await itemsOf('job/lock/')).sort((one, other) => one.create_revision - other.create_revision);
  assert.deepEqual(queue.map(({ key }) => key), contenders);
  assert.equal(new Set(queue.map((item) => item.create_revision)).size, 3);
});

test('restoring a version of a deleted leased key asks first, and keeps the lease', async () => {
  const lease = await cluster.lease(300);
  await cluster.put('single', 'mine', `?lease=${lease}`);
  await remove('single');
  await withPage(cluster, '#/history/single', async (page) => {
    await allowWriting(page);
    await page.locator('button::-p-text(Restore revision)').click();
    await waitForText(page, 'may be a lock that was released');
    assert.equal(await cluster.get('single'), null);
    await press(page, 'Restore');
    await waitForText(page, 'Saved');
  });
  assert.equal((await itemsOf('single'))[0].lease, lease);
});

test('interrupted undo resumes after a compaction and a reload', async () => {
  const lease = await cluster.lease(300);
  await putMany('half/', 50);
  await cluster.put('half/leased', 'x'.repeat(9_000), `?lease=${lease}`);
  const from = await revision();
  await remove('half/');
  const kvorum = (...args) => execFileSync(BINARY, [...args, '--endpoints', cluster.endpoints], { stdio: 'pipe', env: { HOME: cluster.dir } });
  kvorum('quota', 'set', 'half/', '5000');
  await waitFor('the quota is enforced', async () => !(await cluster.requestOk('GET', '/v1/quotas')).data.quotas[0].next_key);
  await withPage(cluster, `#/history?prefix=half/&from=${from}&leased`, async (page) => {
    await allowWriting(page);
    await pressUndo(page, 'Undo 51 changes');
    await press(page, 'Undo');
    await waitForText(page, '50 changes were undone.', '1 change is not undone yet');
    kvorum('quota', 'set', 'half/', '1MiB');
    kvorum('compact', `${await revision()}`);
    await page.reload();
    await waitForText(page, 'Unfinished undo', 'The history starts at');
    assert.deepEqual(await a11yViolations(page), []);
    await allowWriting(page);
    await press(page, 'Finish the undo');
    await waitForText(page, '1 change was undone.');
    await waitForNoText(page, 'Unfinished undo');
  }, { expectedErrors: /status of \d+.*txn/ });
  assert.equal((await itemsOf('half/')).length, 51);
});
