// Deletions that are found without their names, two moments side by side, and the button that undoes what happened between.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { after, test } from 'node:test';

import { PHONE, allowWriting, closeBrowser, faults, fill, go, misses, press, sees, textOf, visit } from './browser.mjs';
import { BINARY, Cluster, until } from './cluster.mjs';

const cluster = await Cluster.start('undo', { size: 1, flags: ['--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

// A browser says this of a lease that has ended.
const expects = /status of 404.*leases/;

const revision = async () => (await cluster.must('GET', '/v1/status')).data.revision;
const remove = (prefix) => cluster.must('POST', '/v1/txn', { then: [{ delete: { prefix } }] });
const putMany = (prefix, length) => cluster.must('POST', '/v1/batch',
  { operations: Array.from({ length }, (_, at) => ({ put: { key: `${prefix}${at}`, value: `was ${at}` } })) });

test('empty screens say how to begin', () => visit(cluster, '#/keys', async (page) => {
  await sees(page, 'No keys yet', 'kvorum put greeting hello');
  await go(page, '#/history');
  await sees(page, 'No deleted keys');
}));

test('a deleted prefix is found and comes back, except for what others have written since', async () => {
  await putMany('shop/prices/', 100);
  await cluster.must('PUT', '/v1/kv/shop/prices/%FF', new Uint8Array([255, 0]));
  await remove('shop/');
  await cluster.put('shop/prices/1', 'written before the page looks');
  await visit(cluster, '#/history', async (page) => {
    await sees(page, 'Recently deleted', 'shop/prices/ · 101 keys');
    await press(page, 'Review and undo', 'link');
    await sees(page, 'changed again since, and left alone', 'to undo this here, or run:', /kvorum undo shop\/prices\/ --since \d+/);
    await page.locator('summary').click();
    await sees(page, 'was 0');
    assert.deepEqual(await faults(page), []);
    await press(page, 'Turn writing on');
    await sees(page, 'Writing is on');
    await press(page, 'Undo 100 changes');
    await cluster.put('shop/prices/2', 'written while the page asks');
    await press(page, 'Undo');
    await sees(page, '99 changes were undone. Left alone because somebody has changed them: 1.', 'already undone');
    await misses(page, 'Undo 100 changes');
  });
  const { items } = (await cluster.must('GET', '/v1/kv?prefix=shop/')).data;
  assert.deepEqual(items.filter(({ value }) => !value?.startsWith('was ')).map(({ value, value_base64: bytes }) => value ?? bytes),
    ['written before the page looks', 'written while the page asks', '/wA=']);
  assert.equal(items.length, 101);
});

test('two moments are compared, and undone with the leases that still live', async () => {
  const [lives, ends] = [await cluster.lease(300), await cluster.lease(300)];
  await cluster.put('app/changed', 'old', `?lease=${lives}`);
  await cluster.put('app/expired', 'old', `?lease=${ends}`);
  await cluster.put('app/same', 'old');
  const from = await revision();
  for (const [key, value] of [['app/changed', 'new'], ['app/created', 'new'], ['app/same', 'old'], ['other', 'new']]) await cluster.put(key, value);
  await cluster.must('DELETE', `/v1/leases/${ends}`);
  await visit(cluster, '#/history', async (page) => {
    await allowWriting(page);
    await fill(page, '[name=start]', 'app/');
    await fill(page, '[name=from]', `${from}`);
    await press(page, 'Compare');
    await sees(page, 'Undo 1 change', 'created since, and left alone', 'its lease has ended, so it is left alone');
    await page.locator('[name=unleased]').click();
    await page.locator('[name=exact]').click();
    await press(page, 'Compare');
    await sees(page, 'Undo 3 changes');
    assert.match(await textOf(page, '.differences'), /^changed\sapp\/changed\s+created\sapp\/created\s+deleted\sapp\/expired\s*$/);
    await press(page, 'Undo 3 changes');
    await sees(page, 'are reverted, whoever made them. Only later writes are kept.', 'did not exist then are deleted: 1', 'never expire: 1');
    await press(page, 'Undo');
    await sees(page, '3 changes were undone.', 'No keys differ');
  }, { expects });
  const { items } = (await cluster.must('GET', '/v1/kv?prefix=app/')).data;
  assert.deepEqual(items.map(({ key, value, lease }) => [key, value, lease]),
    [['app/changed', 'old', lives], ['app/expired', 'old', undefined], ['app/same', 'old', undefined]]);
  assert.equal(await cluster.get('other'), 'new');
});

test('a change of the lease alone is undone, unless the old lease has ended', async () => {
  const [lives, ends] = [await cluster.lease(300), await cluster.lease(300)];
  const leases = { bare: [null, lives], ended: [ends, null], freed: [lives, null] };
  const write = (at) => Promise.all(Object.entries(leases).map(([key, both]) => cluster.put(`moved/${key}`, 'same', both[at] ? `?lease=${both[at]}` : '')));
  await write(0);
  const from = await revision();
  await write(1);
  await cluster.must('DELETE', `/v1/leases/${ends}`);
  await visit(cluster, `#/history?prefix=moved/&from=${from}&unleased`, async (page) => {
    await sees(page, /kvorum undo moved\/ --since \d+ --until \d+ --include-expired/);
    await allowWriting(page);
    await press(page, 'Undo 2 changes');
    await press(page, 'Undo');
    await sees(page, '2 changes were undone.', 'No keys differ');
  }, { expects });
  assert.deepEqual((await cluster.must('GET', '/v1/kv?prefix=moved/')).data.items.map(({ lease }) => lease), [undefined, undefined, lives]);
});

test('keys whose lease has ended do not crowd out other deletions', async () => {
  const [lives, ends] = [await cluster.lease(300), await cluster.lease(300)];
  await cluster.put('leased', 'x', `?lease=${lives}`);
  await remove('leased');
  await cluster.put('mixed/plain', 'x');
  await cluster.put('mixed/leased', 'x', `?lease=${ends}`);
  await remove('mixed/');
  for (let at = 0; at < 25; at += 1) {
    await cluster.put('lock', '', `?lease=${ends}`);
    await remove('lock');
  }
  await cluster.must('DELETE', `/v1/leases/${ends}`);
  await visit(cluster, '#/history', async (page) => {
    await sees(page, 'Recently deleted');
    assert.deepEqual(await page.$$eval('td strong', (all) => all.slice(0, 2).map(({ innerText }) => innerText)), ['mixed/', 'leased']);
  }, { expects });
});

test('a time names its revision, and one before the history is compared but not undone', async () => {
  await cluster.put('timed', 'old');
  const from = await revision();
  const noted = await until('the node has noted it', async () => (await cluster.must('GET', `/v1/revision?revision=${from}`)).data.time_ms);
  await cluster.put('timed', 'new');
  await visit(cluster, `#/history?prefix=timed&from=${new Date(noted).toISOString()}`, async (page) => {
    await allowWriting(page);
    await sees(page, `From revision ${from} `, 'Undo 1 change');
    await go(page, '#/history?prefix=timed&from=2d&exact');
    await sees(page, 'The history starts at revision 1', /created\stimed/);
    assert.doesNotMatch(await textOf(page), /Undo \d|kvorum undo/);
    await go(page, '#/history?from=soon');
    await sees(page, '“soon” is neither a revision nor a time.');
  });
});

test('more keys than a page holds are left to the command', async () => {
  await putMany("it's many/", 1_001);
  await remove("it's many/");
  await visit(cluster, '#/history', async (page) => {
    await allowWriting(page);
    await sees(page, '1,001 keys');
    await press(page, 'Review and undo', 'link');
    await sees(page, 'Too much has changed', "kvorum undo 'it'\\''s many/' --since");
    assert.doesNotMatch(await textOf(page), /Undo \d/);
    await page.setViewport({ width: PHONE.width, height: PHONE.height });
    assert.equal(await page.evaluate(() => document.scrollingElement.scrollWidth), PHONE.width);
  }, { expects });
});

test('the command that is shown names exactly the prefix, or there is none', () => visit(cluster, '#/history', async (page) => {
  for (const [key, word] of [['-dash', / -- '-dash'$/], ["a\\b'c", /^kvorum undo 'a'\\\\'b'\\''c' --/]]) {
    await cluster.put(key, 'old');
    const from = await revision();
    await remove(key);
    await go(page, `#/history?prefix=${encodeURIComponent(key)}&from=${from}`);
    await sees(page, `--since ${from} `);
    const command = await textOf(page, '.code pre');
    assert.match(command, word);
    execFileSync('sh', ['-c', command.replace('kvorum undo', `"$0" undo --yes --endpoints ${cluster.endpoints}`), BINARY],
      { stdio: 'pipe', env: { HOME: cluster.folder } });
    assert.equal(await cluster.get(key), 'old');
  }
  await cluster.put('\0zero', 'old');
  const from = await revision();
  await remove('\0zero');
  await go(page, `#/history?prefix=%00&from=${from}`);
  await sees(page, 'There is no command for a prefix with a NUL byte.');
  assert.doesNotMatch(await textOf(page), /kvorum undo/);
}, { expects }));

const itemsOf = async (prefix) => (await cluster.must('GET', `/v1/kv?prefix=${prefix}`)).data.items;

// From here on, revisions have the 16 digits that follow a restore.
test('undo works after a revision bump, and respects a later put followed by a delete', async () => {
  await cluster.must('POST', '/v1/bump-revision', { revision: 1_798_368_904_567_008 });
  await putMany('admins/', 5);
  await remove('admins/');
  const to = await revision();
  const putAndDelete = async (key) => {
    await cluster.put(key, 'later');
    await remove(key);
  };
  await visit(cluster, '#/history', async (page) => {
    await allowWriting(page);
    await sees(page, 'admins/ · 5 keys');
    await putAndDelete('admins/1');
    await press(page, 'Review and undo', 'link');
    await sees(page, `From revision ${to - 1} `, /admins\/1\s*changed again since/);
    await press(page, 'Undo 4 changes');
    await putAndDelete('admins/2');
    // This one comes between the page's last check and its transaction.
    await page.exposeFunction('interfere', () => putAndDelete('admins/3'));
    await page.evaluate(() => {
      const send = window.fetch;
      window.fetch = async (url, given) => {
        if (given.headers['Idempotency-Key']) {
          window.fetch = send;
          await window.interfere();
        }
        return send(url, given);
      };
    });
    await press(page, 'Undo');
    await sees(page, '2 changes were undone. Left alone because somebody has changed them: 2.');
    await page.setViewport({ width: PHONE.width, height: PHONE.height });
    assert.equal(await page.evaluate(() => document.scrollingElement.scrollWidth), PHONE.width);
  });
  assert.deepEqual((await itemsOf('admins/')).map(({ key }) => key), ['admins/0', 'admins/4']);
});

test('a put and a delete are found in a deletion of more keys than the list of changes names', async () => {
  await putMany('wide/', 1);
  await cluster.put('wide/kept', 'old');
  await remove('wide/');
  const to = await revision();
  await putMany('wide/', 1_100);
  await remove('wide/');
  await visit(cluster, `#/history?prefix=wide/&from=${to - 1}&to=${to}`, async (page) => {
    await allowWriting(page);
    await sees(page, 'Undo 1 change', /wide\/0\s*changed again since/);
  });
});

test('leased keys are skipped unless asked for, and then keep their order at separate revisions', async () => {
  const lease = await cluster.lease(300);
  const contenders = ['job/lock/c', 'job/lock/a', 'job/lock/b'];
  for (const key of [...contenders, contenders[0]]) await cluster.put(key, '', `?lease=${lease}`);
  await cluster.put('job/mode', 'green');
  const from = await revision();
  await remove('job/');
  await cluster.put('job/held', '', `?lease=${lease}`);
  await visit(cluster, `#/history?prefix=job/&from=${from}&exact`, async (page) => {
    await allowWriting(page);
    await sees(page, ...[...contenders, 'job/held'].map((key) => new RegExp(`${key}\\s*has a lease and may be a lock`)));
    await press(page, 'Undo 1 change');
    await press(page, 'Undo');
    await sees(page, '1 change was undone.');
    assert.deepEqual((await itemsOf('job/')).map(({ key }) => key), ['job/held', 'job/mode']);
    await go(page, `#/history?prefix=job/&from=${from}&leased`);
    await press(page, 'Undo 3 changes');
    await sees(page, 'can take or release a lock: 3');
    await press(page, 'Undo');
    await sees(page, '3 changes were undone.');
  });
  const queue = (await itemsOf('job/lock/')).sort((one, other) => one.create_revision - other.create_revision);
  assert.deepEqual(queue.map(({ key }) => key), contenders);
  assert.equal(new Set(queue.map((item) => item.create_revision)).size, 3);
});

test('restoring a version of a deleted leased key asks first, and keeps the lease', async () => {
  const lease = await cluster.lease(300);
  await cluster.put('single', 'mine', `?lease=${lease}`);
  await remove('single');
  await visit(cluster, '#/history/single', async (page) => {
    await allowWriting(page);
    await press(page, 'Restore this version');
    await sees(page, 'may be a lock that was released');
    assert.equal(await cluster.get('single'), null);
    await press(page, 'Restore');
    await sees(page, 'Saved');
  });
  assert.equal((await itemsOf('single'))[0].lease, lease);
});

test('an undo that failed half way is finished after a compaction and a reload', async () => {
  const lease = await cluster.lease(300);
  await putMany('half/', 50);
  await cluster.put('half/leased', 'x'.repeat(9_000), `?lease=${lease}`);
  const from = await revision();
  await remove('half/');
  const kvorum = (...words) => execFileSync(BINARY, [...words, '--endpoints', cluster.endpoints], { stdio: 'pipe', env: { HOME: cluster.folder } });
  kvorum('quota', 'set', 'half/', '5000');
  await until('the quota is enforced', async () => !(await cluster.must('GET', '/v1/quotas')).data.quotas[0].next_key);
  await visit(cluster, `#/history?prefix=half/&from=${from}&leased`, async (page) => {
    await allowWriting(page);
    await press(page, 'Undo 51 changes');
    await press(page, 'Undo');
    await sees(page, '50 changes were undone.', '1 change is not undone yet');
    kvorum('quota', 'set', 'half/', '1MiB');
    kvorum('compact', `${await revision()}`);
    await page.reload();
    await sees(page, 'Unfinished undo', 'The history starts at');
    assert.deepEqual(await faults(page), []);
    await allowWriting(page);
    await press(page, 'Finish the undo');
    await sees(page, '1 change was undone.');
    await misses(page, 'Unfinished undo');
  }, { expects: /status of \d+.*txn/ });
  assert.equal((await itemsOf('half/')).length, 51);
});
