// Viewing and editing keys: arbitrary bytes, large values and concurrent writers.

import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, control, fill, go, press, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, WORK, encode, waitFor } from './cluster.mjs';

const cluster = await Cluster.start('keys', { size: 1, flags: ['--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

// The browser logs the responses for absent and concurrently modified keys.
const expectedErrors = /status of 4(04|12)/;

// A diff is inert while another version loads.
const RESTORE = '.diff:not([inert]) button::-p-text(Restore revision)';

const edit = async (page, value) => {
  await press(page, 'Edit');
  await fill(page, 'textarea', value);
  await press(page, 'Save');
};

// Checks the value element only, because a toast or button may contain the same text.
const waitForValue = (page, value) => waitFor(`the value is ${value}`, async () => (await textOf(page, '.value').catch(() => null)) === value);

test('save never silently overwrites a concurrent write', () => withPage(cluster, '#/keys/shared', async (page) => {
  await waitForText(page, 'This key does not exist');
  await allowWriting(page);
  await cluster.put('shared', 'first');
  await page.keyboard.press('r');
  await waitForText(page, 'first');

  await press(page, 'Edit');
  await fill(page, 'textarea', 'mine');
  await cluster.put('shared', 'theirs');
  await press(page, 'Save');
  await waitForText(page, 'Another client has modified this key', 'Their version', 'theirs', 'Your version', 'mine');
  assert.equal(await cluster.get('shared'), 'theirs');
  await press(page, 'Continue editing');
  await waitForNoText(page, 'Another client');
  assert.equal(await page.$eval('textarea', ({ value }) => value), 'mine');

  // The conflict dialog shows the current value.
  await press(page, 'Save');
  await waitForText(page, 'Their version');
  await cluster.put('shared', 'theirs again');
  await press(page, 'Overwrite theirs');
  await waitForText(page, 'theirs again');
  assert.equal(await cluster.get('shared'), 'theirs again');
  await press(page, 'Keep theirs');
  await waitForNoText(page, 'Another client');
  await waitForValue(page, 'theirs again');

  await press(page, 'Edit');
  await fill(page, 'textarea', 'mine at last');
  await cluster.requestOk('DELETE', '/v1/kv/shared');
  await press(page, 'Save');
  await waitForText(page, 'They deleted the key');
  await press(page, 'Overwrite theirs');
  await waitForText(page, 'Saved');
  assert.equal(await cluster.get('shared'), 'mine at last');
}, { expectedErrors }));

test('create and delete use compare-and-swap', () => withPage(cluster, '#/keys', async (page) => {
  await allowWriting(page);
  await press(page, 'New key');
  await fill(page, 'input[name=name]', 'new/key');
  await fill(page, 'textarea', 'mine');
  await cluster.put('new/key', 'theirs');
  await press(page, 'Save');
  await waitForText(page, 'This key already exists', 'theirs');
  await press(page, 'Keep existing');
  await waitForValue(page, 'theirs');
  assert.ok(page.url().endsWith('#/keys/new/key'));

  await cluster.put('new/key', 'changed');
  await press(page, 'Delete');
  await waitForText(page, 'Delete new/key?');
  await page.locator('dialog button.bad').click();
  await waitForText(page, 'Another client has modified this key');
  await waitForValue(page, 'changed');
  assert.equal(await cluster.get('new/key'), 'changed');
  await press(page, 'Delete');
  await page.locator('dialog button.bad').click();
  await waitForText(page, 'This key does not exist');
  assert.equal(await cluster.get('new/key'), null);
}, { expectedErrors }));

test('edit preserves the lease', async () => {
  const lease = await cluster.lease(300);
  await cluster.put('leased', 'before', `?lease=${lease}`);
  await withPage(cluster, '#/keys/leased', async (page) => {
    await waitForText(page, 'before', `${lease}`);
    await allowWriting(page);
    await edit(page, 'after');
    await waitForText(page, 'Saved');
    assert.equal((await cluster.request('GET', '/v1/kv/leased')).headers.get('x-kvorum-lease'), `${lease}`);
  });
});

test('earlier version is restored only if the key is unchanged', async () => {
  for (const value of ['one\nsame\n', 'two\nsame\n', 'three\nsame\n']) await cluster.put('past', value);
  await withPage(cluster, '#/history/past', async (page) => {
    await waitForText(page, 'two', 'three');
    await allowWriting(page);
    await page.focus('select[size]');
    await page.keyboard.press('End');
    await waitFor('only the first version is shown', async () => /one/.test(await textOf(page, '.diff')) && !/two/.test(await textOf(page, '.diff')));
    await page.locator(RESTORE).click();
    await waitForText(page, 'Saved');
    assert.equal(await cluster.get('past'), 'one\nsame\n');

    await waitFor('the newest version is selected', async () => (await page.$$eval('select option', (all) => all.length)) === 4 + 5);
    await cluster.put('past', 'four\nsame\n');
    await page.locator(RESTORE).click();
    await waitForText(page, 'Another client has modified this key', 'four');
    assert.equal(await cluster.get('past'), 'four\nsame\n');
    await press(page, 'Keep theirs');
    await waitForNoText(page, 'Another client');

    await cluster.requestOk('DELETE', '/v1/kv/past');
    await page.keyboard.press('r');
    await waitForText(page, 'deleted');
    await page.locator(RESTORE).click();
    await waitForText(page, 'Saved');
    assert.equal(await cluster.get('past'), 'four\nsame\n');
  }, { expectedErrors });
});

test('restore is disabled until the selected version has loaded', async () => {
  for (const value of ['first', 'second', 'third']) await cluster.put('chosen', value);
  await withPage(cluster, '#/history/chosen', async (page) => {
    await allowWriting(page);
    await waitForText(page, 'second', 'Restore revision');
    // Hold back the values of the next selection.
    await page.evaluate(() => {
      const [send, { promise, resolve }] = [window.fetch, Promise.withResolvers()];
      Object.assign(window, { release: resolve, fetch: (...args) => promise.then(() => send(...args)) });
    });
    await page.focus('select[size]');
    await page.keyboard.press('End');
    assert.equal(await page.$(RESTORE), null);
    await page.evaluate(() => window.release());
    await page.locator(RESTORE).click();
    await waitForText(page, 'Saved');
    assert.equal(await cluster.get('chosen'), 'first');
  });
});

test('markup in keys and values is rendered as text', async () => {
  const attacks = ['<img src=x onerror=hit()>', '"><script>hit()</script>', '</pre><svg onload=hit()>', '{{hit()}}', "javascript:hit()//'"];
  for (const attack of attacks) {
    await cluster.put(`markup/${attack}`, attack);
    await cluster.put(`markup/${attack}`, `${attack}${attack}`);
    await cluster.put(`${attack}/dir/x`, attack, `?lease=${await cluster.lease(300)}`);
  }
  const trap = 'window.hits = []; window.hit = () => window.hits.push(location.hash);';
  await withPage(cluster, '#/keys', async (page) => {
    const check = async (text) => {
      await waitForText(page, text);
      const foreign = await page.evaluate(() => [...document.querySelectorAll('img, iframe, main script, [onerror], [onload], a[href^="javascript:"]')]
        .map((node) => node.outerHTML));
      assert.deepEqual([foreign, await page.evaluate(() => window.hits)], [[], []]);
    };
    for (const attack of attacks) {
      const name = `markup/${attack}`;
      await go(page, `#/keys/${encode(name)}`);
      await check(`${attack}${attack}`);
      await go(page, `#/history/${encode(name)}`);
      await check(`${attack}${attack}`);
    }
    for (const screen of ['leases', 'load', 'keys']) {
      await go(page, `#/${screen}`);
      await check(attacks[0]);
    }
    await go(page, '#/live');
    await waitForText(page, 'Live from node');
    for (const attack of attacks) await cluster.put(`markup/${attack}`, `${attack} live`);
    for (const attack of attacks) await check(`${attack} live`);
    await go(page, `#/${attacks[0]}`);
    await check('Cluster');
  }, { before: trap });
});

test('keys with arbitrary bytes are listed and displayed unambiguously', async () => {
  const names = ['a//b', 'a%b ?#&=+', 'ключ/値', 'x\u202Eexe.txt', 'tail/', 'per%2Fcent'];
  for (const name of names) await cluster.put(`odd/${name}`, `value of ${name}`);
  await cluster.requestOk('PUT', '/v1/kv/odd/%FF%00bytes', 'value of bytes');
  await withPage(cluster, '#/keys/odd/', async (page) => {
    await waitForText(page, '\\xff\\x00bytes', 'x\\u{202e}exe.txt', 'a%b ?#&=+');
    for (const [row, value] of [['\\xff\\x00bytes', 'bytes'], ['a%b ?#&=+', 'a%b ?#&=+'], ['x\\u{202e}exe.txt', 'x'], ['per%2Fcent', 'per%2Fcent']]) {
      await page.locator(`[role=treeitem][title=${JSON.stringify(row)}]`).click();
      await waitForText(page, `value of ${value}`);
      await waitFor('the tree selects the key', async () => (await page.evaluate(() => document.querySelector('[aria-selected=true]')?.title)) === row);
    }
    for (const [dir, value] of [['a/', 'value of a//b'], ['ключ/', 'value of ключ/値'], ['tail/', 'value of tail/']]) {
      await go(page, '#/keys/odd/');
      await page.locator(`[role=treeitem][title=${JSON.stringify(dir)}]`).click();
      await waitFor(`${dir} leads to its key`, async () => {
        // Find and click in one step, because the loading row may disappear in between.
        await page.evaluate(() => [...document.querySelectorAll('[aria-level="2"], [aria-level="3"]')].at(-1)?.click());
        return (await textOf(page)).includes(value);
      });
    }
  }, { expectedErrors });
});

test('substring search starts if no key has the prefix, or on request', async () => {
  for (const key of ['config/prod/billing/x', 'config/prod/cart/x', 'old-billing']) await cluster.put(key, `value of ${key}`);
  await withPage(cluster, '#/keys', async (page) => {
    const rows = () => page.$$eval('[role=treeitem]', (all) => all.map(({ title }) => title));
    await fill(page, '[type=search]', 'billing');
    await waitForText(page, '2 keys contain this text.');
    assert.deepEqual(await rows(), ['config/prod/billing/x', 'old-billing']);
    await press(page, 'config/prod/billing/x', 'treeitem');
    await waitForValue(page, 'value of config/prod/billing/x');
    assert.equal((await rows()).length, 2, 'the matches stay');

    await cluster.put('billing', 'x');
    await fill(page, '[type=search]', 'billin');
    await waitFor('the prefix matches', async () => `${await rows()}` === 'billing');
    await press(page, 'Find keys that contain this text');
    await waitForText(page, '3 keys contain this text.');
    await fill(page, '[type=search]', 'nowhere');
    await waitForText(page, '0 keys contain this text.');
  });
});

test('indenting JSON keeps numbers exact', async () => {
  await cluster.put('json', '{"id":12345678901234567890,"list":[1.10,{}],"text":"a,\\n{b"}');
  await withPage(cluster, '#/keys/json', async (page) => {
    await allowWriting(page);
    await press(page, 'Edit');
    await press(page, 'Indent JSON');
    await press(page, 'Save');
    await waitForText(page, 'Saved');
    assert.equal(await cluster.get('json'), '{\n  "id": 12345678901234567890,\n  "list": [\n    1.10,\n    {}\n  ],\n  "text": "a,\\n{b"\n}');
  });
});

test('invalid JSON replaces JSON only after a confirmation', async () => {
  await cluster.put('settings', '{"a":1}');
  await withPage(cluster, '#/keys/settings', async (page) => {
    await allowWriting(page);
    await edit(page, '{"a":2,}');
    await waitForText(page, 'The new value is not valid JSON', 'at position 7');
    await page.keyboard.press('Escape');
    await waitForNoText(page, 'not valid JSON');
    assert.deepEqual([await cluster.get('settings'), await page.$eval('textarea', ({ value }) => value)], ['{"a":1}', '{"a":2,}']);
    await press(page, 'Save');
    await press(page, 'Save anyway');
    await waitForValue(page, '{"a":2,}');
    // The current value is no longer JSON, so there is no warning.
    await edit(page, 'plain');
    await waitForValue(page, 'plain');
  });
});

test('1 MiB value is rendered incrementally and saved in full', async () => {
  const lines = Array.from({ length: 16_384 }, (_, at) => `line ${at}`.padEnd(63, '.')).join('\n').padEnd(2 ** 20, '!');
  const bytes = Buffer.alloc(2 ** 20, 0).map((_, at) => (at * 31) % 251);
  await cluster.put('large/text', lines);
  await cluster.put('large/json', JSON.stringify(lines.split('\n')));
  await cluster.put('large/bytes', bytes);
  await withPage(cluster, '#/keys/large/text', async (page) => {
    const nodes = () => page.evaluate(() => document.querySelectorAll('*').length);
    for (const [name, text] of [['text', 'line 0.'], ['json', '"line 1.'], ['bytes', '000010']]) {
      await go(page, `#/keys/large/${name}`);
      await waitForText(page, text, 'MiB');
      assert.ok((await nodes()) < 3_000, 'only the first part is rendered');
      const before = (await textOf(page, '.value')).length;
      await press(page, 'Show more');
      await waitFor('more is rendered', async () => (await textOf(page, '.value')).length > before);
    }
    await allowWriting(page);
    await go(page, '#/keys/large/text');
    await waitForText(page, 'line 0.');
    await press(page, 'Edit');
    const value = await page.$eval('textarea', (area) => area.value);
    assert.ok(value === lines, 'the editor holds the whole value');
    await page.focus('textarea');
    await page.evaluate(() => document.activeElement.setSelectionRange(0, 0));
    await page.keyboard.type('new ');
    await press(page, 'Save');
    await waitForText(page, 'Saved', 'new line 0.');
    assert.ok((await cluster.get('large/text')) === `new ${lines}`);

    await go(page, '#/history/large/text');
    await waitForText(page, '16,380 unchanged lines', 'new line 0.');
  });
});

test('binary value is decoded for display and replaced from a file', async () => {
  const field = (number, value) => Buffer.concat([Buffer.from([number * 8 + 2, value.length]), Buffer.from(value)]);
  const meta = field(1, Buffer.concat([field(1, 'web-0'), field(3, 'default')]));
  const object = Buffer.concat([Buffer.from('k8s\0'), field(1, Buffer.concat([field(1, 'v1'), field(2, 'Pod')])), field(2, meta)]);
  await cluster.put('binary/pod', object);
  await withPage(cluster, '#/keys/binary/pod', async (page) => {
    await waitForText(page, 'Kubernetes', 'apiVersion: v1', 'kind: Pod', '"web-0"');
    await allowWriting(page);
    await press(page, 'Edit');
    assert.equal(await page.$('textarea'), null);
    const file = join(WORK, 'value.bin');
    writeFileSync(file, Buffer.from([0, 255, 1, 254]));
    await (await page.$('input[type=file]')).uploadFile(file);
    await press(page, 'Save');
    await waitForText(page, 'Saved', '00ff01fe');
    const { headers } = await cluster.request('GET', '/v1/kv/binary/pod');
    assert.equal(headers.get('x-kvorum-version'), '2');
    await control(page, 'button', 'Download').wait();
  });
});
