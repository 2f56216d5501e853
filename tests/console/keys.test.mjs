// Keys and their values: whatever bytes they have, and whoever else changes them.

import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, control, fill, go, misses, press, sees, textOf, visit } from './browser.mjs';
import { Cluster, WORK, encode, until } from './cluster.mjs';

const cluster = await Cluster.start('keys', { size: 1, flags: ['--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

// The browser notes answers that say that a key is not there, or was changed.
const expects = /status of 4(04|12)/;

const edit = async (page, value) => {
  await press(page, 'Edit');
  await fill(page, 'textarea', value);
  await press(page, 'Save');
};

// showsValue waits for the key's value itself: the same word may stand in a toast or on a button.
const showsValue = (page, value) => until(`the value is ${value}`, async () => (await textOf(page, '.value').catch(() => null)) === value);

test('nobody overwrites unseen what another client has written', () => visit(cluster, '#/keys/shared', async (page) => {
  await sees(page, 'This key does not exist');
  await allowWriting(page);
  await cluster.put('shared', 'first');
  await page.keyboard.press('r');
  await sees(page, 'first');

  await press(page, 'Edit');
  await fill(page, 'textarea', 'mine');
  await cluster.put('shared', 'theirs');
  await press(page, 'Save');
  await sees(page, 'Somebody else has changed this key', 'Their version', 'theirs', 'Your version', 'mine');
  assert.equal(await cluster.get('shared'), 'theirs');
  await press(page, 'Continue editing');
  await misses(page, 'Somebody else');
  assert.equal(await page.$eval('textarea', ({ value }) => value), 'mine');

  // The question shows the value as it is by then.
  await press(page, 'Save');
  await sees(page, 'Their version');
  await cluster.put('shared', 'theirs again');
  await press(page, 'Overwrite theirs');
  await sees(page, 'theirs again');
  assert.equal(await cluster.get('shared'), 'theirs again');
  await press(page, 'Keep theirs');
  await misses(page, 'Somebody else');
  await showsValue(page, 'theirs again');

  await press(page, 'Edit');
  await fill(page, 'textarea', 'mine at last');
  await cluster.must('DELETE', '/v1/kv/shared');
  await press(page, 'Save');
  await sees(page, 'They deleted the key');
  await press(page, 'Overwrite theirs');
  await sees(page, 'Saved');
  assert.equal(await cluster.get('shared'), 'mine at last');
}, { expects }));

test('a key is created only if there is none, and deleted only as it was seen', () => visit(cluster, '#/keys', async (page) => {
  await allowWriting(page);
  await press(page, 'New key');
  await fill(page, 'input[name=name]', 'new/key');
  await fill(page, 'textarea', 'mine');
  await cluster.put('new/key', 'theirs');
  await press(page, 'Save');
  await sees(page, 'Somebody else has changed this key', 'theirs');
  await press(page, 'Keep theirs');
  await showsValue(page, 'theirs');
  assert.ok(page.url().endsWith('#/keys/new/key'));

  await cluster.put('new/key', 'changed');
  await press(page, 'Delete');
  await sees(page, 'Delete new/key?');
  await page.locator('dialog button.bad').click();
  await sees(page, 'Somebody else has changed this key');
  await showsValue(page, 'changed');
  assert.equal(await cluster.get('new/key'), 'changed');
  await press(page, 'Delete');
  await page.locator('dialog button.bad').click();
  await sees(page, 'This key does not exist');
  assert.equal(await cluster.get('new/key'), null);
}, { expects }));

test('a key keeps its lease when its value changes', async () => {
  const lease = await cluster.lease(300);
  await cluster.put('leased', 'before', `?lease=${lease}`);
  await visit(cluster, '#/keys/leased', async (page) => {
    await sees(page, 'before', `${lease}`);
    await allowWriting(page);
    await edit(page, 'after');
    await sees(page, 'Saved');
    assert.equal((await cluster.call('GET', '/v1/kv/leased')).headers.get('x-kvorum-lease'), `${lease}`);
  });
});

test('an earlier version is put back, if nobody has changed the key since', async () => {
  for (const value of ['one\nsame\n', 'two\nsame\n', 'three\nsame\n']) await cluster.put('past', value);
  await visit(cluster, '#/history/past', async (page) => {
    await sees(page, 'two', 'three');
    await allowWriting(page);
    await page.focus('select[size]');
    await page.keyboard.press('End');
    await until('the first version is alone', async () => /one/.test(await textOf(page, '.diff')) && !/two/.test(await textOf(page, '.diff')));
    await press(page, 'Restore this version');
    await sees(page, 'Saved');
    assert.equal(await cluster.get('past'), 'one\nsame\n');

    await until('the newest version is chosen', async () => (await page.$$eval('select option', (all) => all.length)) === 4 + 5);
    await cluster.put('past', 'four\nsame\n');
    await press(page, 'Restore this version');
    await sees(page, 'Somebody else has changed this key', 'four');
    assert.equal(await cluster.get('past'), 'four\nsame\n');
    await press(page, 'Keep theirs');
    await misses(page, 'Somebody else');

    await cluster.must('DELETE', '/v1/kv/past');
    await page.keyboard.press('r');
    await sees(page, 'deleted');
    await press(page, 'Restore this version');
    await sees(page, 'Saved');
    assert.equal(await cluster.get('past'), 'four\nsame\n');
  }, { expects });
});

test('no version is restored while the list names another one', async () => {
  for (const value of ['first', 'second', 'third']) await cluster.put('chosen', value);
  await visit(cluster, '#/history/chosen', async (page) => {
    await allowWriting(page);
    await sees(page, 'second', 'Restore this version');
    // The values of the next choice are held back.
    await page.evaluate(() => {
      const [send, { promise, resolve }] = [window.fetch, Promise.withResolvers()];
      Object.assign(window, { goOn: resolve, fetch: (...call) => promise.then(() => send(...call)) });
    });
    await page.focus('select[size]');
    await page.keyboard.press('End');
    assert.equal(await page.$('::-p-aria([name="Restore this version"])'), null);
    await page.evaluate(() => window.goOn());
    await press(page, 'Restore this version');
    await sees(page, 'Saved');
    assert.equal(await cluster.get('chosen'), 'first');
  });
});

test('keys and values that try to be markup stay text', async () => {
  const attacks = ['<img src=x onerror=hit()>', '"><script>hit()</script>', '</pre><svg onload=hit()>', '{{hit()}}', "javascript:hit()//'"];
  for (const attack of attacks) {
    await cluster.put(`markup/${attack}`, attack);
    await cluster.put(`markup/${attack}`, `${attack}${attack}`);
    await cluster.put(`${attack}/folder/x`, attack, `?lease=${await cluster.lease(300)}`);
  }
  const trap = 'window.hits = []; window.hit = () => window.hits.push(location.hash);';
  await visit(cluster, '#/keys', async (page) => {
    const check = async (words) => {
      await sees(page, words);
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
    for (const place of ['leases', 'load', 'keys']) {
      await go(page, `#/${place}`);
      await check(attacks[0]);
    }
    await go(page, '#/live');
    await sees(page, 'Live from node');
    for (const attack of attacks) await cluster.put(`markup/${attack}`, `${attack} live`);
    for (const attack of attacks) await check(`${attack} live`);
    await go(page, `#/${attacks[0]}`);
    await check('Cluster');
  }, { before: trap });
});

test('a key of any bytes is found in the tree, and shown as no other', async () => {
  const names = ['a//b', 'a%b ?#&=+', 'ключ/値', 'x\u202Eexe.txt', 'tail/', 'per%2Fcent'];
  for (const name of names) await cluster.put(`odd/${name}`, `value of ${name}`);
  await cluster.must('PUT', '/v1/kv/odd/%FF%00bytes', 'value of bytes');
  await visit(cluster, '#/keys/odd/', async (page) => {
    await sees(page, '\\xff\\x00bytes', 'x\\u{202e}exe.txt', 'a%b ?#&=+');
    for (const [row, value] of [['\\xff\\x00bytes', 'bytes'], ['a%b ?#&=+', 'a%b ?#&=+'], ['x\\u{202e}exe.txt', 'x'], ['per%2Fcent', 'per%2Fcent']]) {
      await page.locator(`[role=treeitem][title=${JSON.stringify(row)}]`).click();
      await sees(page, `value of ${value}`);
      await until('the tree marks the key', async () => (await page.evaluate(() => document.querySelector('[aria-selected=true]')?.title)) === row);
    }
    for (const [folder, value] of [['a/', 'value of a//b'], ['ключ/', 'value of ключ/値'], ['tail/', 'value of tail/']]) {
      await go(page, '#/keys/odd/');
      await page.locator(`[role=treeitem][title=${JSON.stringify(folder)}]`).click();
      await until(`${folder} leads to its key`, async () => {
        // One step in the page: the row that says "reading" may be gone between a look and a click.
        await page.evaluate(() => [...document.querySelectorAll('[aria-level="2"], [aria-level="3"]')].at(-1)?.click());
        return (await textOf(page)).includes(value);
      });
    }
  }, { expects });
});

test('JSON is edited with line breaks, and its numbers stay exact', async () => {
  await cluster.put('json', '{"id":12345678901234567890,"list":[1.10,{}],"text":"a,\\n{b"}');
  await visit(cluster, '#/keys/json', async (page) => {
    await allowWriting(page);
    await press(page, 'Edit');
    await press(page, 'Indent JSON');
    await press(page, 'Save');
    await sees(page, 'Saved');
    assert.equal(await cluster.get('json'), '{\n  "id": 12345678901234567890,\n  "list": [\n    1.10,\n    {}\n  ],\n  "text": "a,\\n{b"\n}');
  });
});

test('a value of 1 MiB is shown part by part, edited and saved whole', async () => {
  const lines = Array.from({ length: 16_384 }, (_, at) => `line ${at}`.padEnd(63, '.')).join('\n').padEnd(2 ** 20, '!');
  const bytes = Buffer.alloc(2 ** 20, 0).map((_, at) => (at * 31) % 251);
  await cluster.put('large/text', lines);
  await cluster.put('large/json', JSON.stringify(lines.split('\n')));
  await cluster.put('large/bytes', bytes);
  await visit(cluster, '#/keys/large/text', async (page) => {
    const nodes = () => page.evaluate(() => document.querySelectorAll('*').length);
    for (const [name, words] of [['text', 'line 0.'], ['json', '"line 1.'], ['bytes', '000010']]) {
      await go(page, `#/keys/large/${name}`);
      await sees(page, words, 'MiB');
      assert.ok((await nodes()) < 3_000, 'what nobody has asked for is not in the page');
      const before = (await textOf(page, '.value')).length;
      await press(page, 'Show more');
      await until('there is more', async () => (await textOf(page, '.value')).length > before);
    }
    await allowWriting(page);
    await go(page, '#/keys/large/text');
    await sees(page, 'line 0.');
    await press(page, 'Edit');
    const value = await page.$eval('textarea', (area) => area.value);
    assert.ok(value === lines, 'the field has all of it');
    await page.focus('textarea');
    await page.evaluate(() => document.activeElement.setSelectionRange(0, 0));
    await page.keyboard.type('new ');
    await press(page, 'Save');
    await sees(page, 'Saved', 'new line 0.');
    assert.ok((await cluster.get('large/text')) === `new ${lines}`);

    await go(page, '#/history/large/text');
    await sees(page, '16,380 unchanged lines', 'new line 0.');
  });
});

test('a value that is no text is shown as what it is, and written from a file', async () => {
  const field = (number, value) => Buffer.concat([Buffer.from([number * 8 + 2, value.length]), Buffer.from(value)]);
  const meta = field(1, Buffer.concat([field(1, 'web-0'), field(3, 'default')]));
  const object = Buffer.concat([Buffer.from('k8s\0'), field(1, Buffer.concat([field(1, 'v1'), field(2, 'Pod')])), field(2, meta)]);
  await cluster.put('binary/pod', object);
  await visit(cluster, '#/keys/binary/pod', async (page) => {
    await sees(page, 'Kubernetes', 'apiVersion: v1', 'kind: Pod', '"web-0"');
    await allowWriting(page);
    await press(page, 'Edit');
    assert.equal(await page.$('textarea'), null);
    const file = join(WORK, 'value.bin');
    writeFileSync(file, Buffer.from([0, 255, 1, 254]));
    await (await page.$('input[type=file]')).uploadFile(file);
    await press(page, 'Save');
    await sees(page, 'Saved', '00ff01fe');
    const { headers } = await cluster.call('GET', '/v1/kv/binary/pod');
    assert.equal(headers.get('x-kvorum-version'), '2');
    await control(page, 'button', 'Download').wait();
  });
});
