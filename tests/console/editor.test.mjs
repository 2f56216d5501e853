// The editor, the conflict dialog and History write what they show, and report what happened.

import assert from 'node:assert/strict';
import { utimesSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { a11yViolations, allowWriting, closeBrowser, fill, go, logIn, press, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, WORK, encode, waitFor } from './cluster.mjs';

const cluster = await Cluster.start('editor', { size: 1, flags: ['--console', 'full', '--bcrypt-cost', '4'] });

after(closeBrowser);
after(() => cluster.stop());

const RESTORE = '.diff:not([inert]) button::-p-text(Restore)';

// Opens a page with editing enabled. The browser logs the responses for absent and modified keys.
const withEditing = (hash, action, options) => withPage(cluster, hash, async (page) => {
  await press(page, 'Enable editing');
  await action(page);
}, { expectedErrors: /status of 4(04|12)/, ...options });

// Writes the values in turn, and returns their revisions.
async function putAll(key, ...values) {
  const revisions = [];
  for (const value of values) revisions.push((await cluster.put(key, value)).data.revision);
  return revisions;
}

const headerOf = async (key, name) => (await cluster.request('GET', `/v1/kv/${encode(key)}`)).headers.get(`x-kvorum-${name}`);

async function startEditing(page, value) {
  await press(page, 'Edit');
  await fill(page, 'textarea', value);
}

async function save(page) {
  await press(page, 'Save');
  await waitForText(page, 'Saved');
}

async function selectVersion(page, revision) {
  const option = await page.waitForSelector(`select[size] option::-p-text("revision ${revision} ")`);
  await page.select('select[size]', await option.evaluate(({ value }) => value));
}

async function chooseFile(page, content) {
  const file = join(WORK, 'chosen.txt');
  writeFileSync(file, content);
  await (await page.waitForSelector('input[type=file]')).uploadFile(file);
  return file;
}

// Holds back writes until `window.release()`.
const holdWrites = (page) => page.evaluate(() => {
  const [send, { promise, resolve }] = [window.fetch, Promise.withResolvers()];
  window.release = resolve;
  window.fetch = (url, options) => (options.method === 'PUT' ? promise.then(() => send(url, options)) : send(url, options));
});

// Presses a button that copies, and returns the clipboard's text.
async function copied(page, selector) {
  await page.locator(selector).click();
  await waitForText(page, 'Copied');
  await page.browserContext().overridePermissions(cluster.origin(1), ['clipboard-read']);
  return page.evaluate(() => navigator.clipboard.readText());
}

test('restore button names the selected revision, at every width', async () => {
  const [, second] = await putAll('four', 'v1', 'v2', 'v3', 'v4');
  await withEditing('#/history/four', async (page) => {
    for (const width of [1_000, 375]) {
      await page.setViewport({ width, height: 800 });
      await selectVersion(page, second);
      await waitFor('the first two versions are compared', async () => /v1\s+v2/.test(await textOf(page, '.diff').catch(() => '')));
      const labels = await page.$$eval('button::-p-text(Restore)', (all) => all.map(({ innerText }) => innerText));
      assert.deepEqual(labels, [`Restore revision ${second}`]);
    }
    await page.locator(RESTORE).click();
    await waitForText(page, 'Saved');
    assert.equal(await cluster.get('four'), 'v2');
  });
});

test('conflict shows both changes of a long line, and marks its sides', async () => {
  const middle = 'word '.repeat(400);
  await cluster.put('long', `start ${middle}end`);
  await withEditing('#/keys/long', async (page) => {
    await startEditing(page, `MINE ${middle}end`);
    await cluster.put('long', `start ${middle}THEIRS\u200c`);
    await press(page, 'Save');
    await waitForText(page, 'Their version');
    const marks = (tag) => page.$$eval(`${tag} mark`, (all) => all.map(({ textContent }) => textContent));
    assert.deepEqual([await marks('del'), await marks('ins')], [['start', 'THEIRS\\u{200c}'], ['MINE', 'end']]);

    const signs = await page.$$eval('.side, del, ins', (all) => all.map((node) => getComputedStyle(node, '::before').content));
    assert.deepEqual(signs, ['"− "', '"+ "', '"− "', '"+ "']);
    assert.deepEqual(await a11yViolations(page), []);
  }, { viewport: { width: 375, height: 800 } });
});

test('diff of JSON can show what formatting hides', async () => {
  await putAll('spaced', '{"a":1,"b":2}', '{"a":3,"b":2}\r');
  await withPage(cluster, '#/history/spaced', async (page) => {
    await waitForText(page, '"a": 3');
    await press(page, 'Compare without formatting', 'checkbox');
    await waitForText(page, '{"a":3,"b":2}\\r');
  });
});

test('long old value is shown, copied and downloaded whole', async () => {
  const value = `${'same '.repeat(400)}\n${'old '.repeat(400)}`;
  await putAll('whole', value, 'same '.repeat(400));
  await withPage(cluster, '#/history/whole', async (page) => {
    await waitForText(page, 'old '.repeat(399));
    const onOldSide = (label) => `.diff > .pair > :first-child button::-p-text(${label})`;
    assert.equal(await copied(page, onOldSide('Copy value')), value);

    await page.evaluate(() => {
      const create = URL.createObjectURL;
      URL.createObjectURL = (blob) => create((window.downloaded = blob));
      HTMLAnchorElement.prototype.click = () => {};
    });
    await page.locator(onOldSide('Download')).click();
    assert.equal(await page.evaluate(() => window.downloaded.text()), value);

    await page.locator(onOldSide('Show value')).click();
    assert.equal(await textOf(page, 'dialog .value'), value);
  });
});

test('key name stays bytes in New key, search and look-up', async () => {
  await cluster.put('می\u200cرود/a', 'persian');
  await withEditing(`#/keys?prefix=${encode('می\u200cرود/')}`, async (page) => {
    await press(page, 'New key');
    await page.focus('input[name=name]');
    await page.keyboard.press('End');
    await page.keyboard.type('b');
    await save(page);
    assert.equal(await cluster.get('می\u200cرود/b'), '');

    await fill(page, '[type=search]', '\\u{200c}رود');
    await waitForText(page, '2 keys contain this text.');
    await go(page, '#/history');
    await waitForText(page, 'Look up a key');
    await fill(page, '[type=search]', 'می\\u{200c}رود/a');
    await page.keyboard.press('Enter');
    await waitForText(page, 'persian');

    const names = ['%FF%00a', '%5Cxff', '%5Cu%7B200c%7D', '%5C%E2%80%8C', '%5Cx5c%FF', 'C%3A%5Cusers', '%5Cu%7B110000%7D', '%F3%A0%80%81'];
    assert.deepEqual(await page.evaluate(async (all) => {
      const { displayKey, parseName } = await import('/console/api.js');
      return all.map((name) => parseName(displayKey(name)));
    }, names), names);
  });
});

test('cancel during a save waits for its result', async () => {
  await cluster.put('slow', 'before');
  await withEditing('#/keys/slow', async (page) => {
    await startEditing(page, 'after');
    await holdWrites(page);
    await press(page, 'Save');
    await press(page, 'Cancel');
    for (let times = 0; times < 3; times += 1) await page.keyboard.press('Escape');
    await waitForText(page, 'cannot be canceled');
    await page.evaluate(() => window.release());
    await waitForText(page, 'Saved', 'after');
  });
});

test('editor saves the file or the text, whichever was chosen last', async () => {
  await cluster.put('either', 'before');
  await withEditing('#/keys/either', async (page) => {
    await press(page, 'Edit');
    await chooseFile(page, 'from the file');
    await fill(page, 'textarea', 'typed');
    await save(page);
    assert.equal(await cluster.get('either'), 'typed');

    await waitForText(page, 'typed');
    await startEditing(page, 'typed again');
    await chooseFile(page, 'from the file');
    await waitForText(page, 'The file will be saved');
    await save(page);
    assert.equal(await cluster.get('either'), 'from the file');
  });
});

test('save works again after a failure', async () => {
  await cluster.put('retried', 'before');
  await withEditing('#/keys/retried', async (page) => {
    await press(page, 'Edit');
    const file = await chooseFile(page, 'first');
    await page.$eval('input[type=file]', ({ files }) => files[0].text());
    writeFileSync(file, 'changed since');
    utimesSync(file, 1, 1);
    await press(page, 'Save');
    await waitForText(page, 'Choose it again');

    await fill(page, 'textarea', 'typed');
    await page.evaluate(() => {
      crypto.getRandomValues = () => {
        delete crypto.getRandomValues;
        throw new Error('injected');
      };
    });
    await press(page, 'Save');
    await waitForText(page, 'Injected');
    await save(page);
  }, { expectedErrors: /injected|JSHandle@error/ });
});

test('overwrite warns if the lease was revoked, and keeps a live one', async () => {
  for (const isRevoked of [true, false]) {
    const lease = await cluster.lease(300);
    await cluster.put('leased', 'before', `?lease=${lease}`);
    await withEditing('#/keys/leased', async (page) => {
      await startEditing(page, 'after');
      await cluster.requestOk('DELETE', isRevoked ? `/v1/leases/${lease}` : '/v1/kv/leased');
      await press(page, 'Save');
      await waitForText(page, isRevoked ? 'without a lease and never expire' : 'may be a lock');
      await press(page, 'Overwrite theirs');
      await waitForText(page, 'Saved');
      assert.equal(await headerOf('leased', 'lease'), isRevoked ? null : `${lease}`);
    });
  }
});

test('CRLF survives copying and editing, and mixed line endings are explained', async () => {
  await cluster.put('crlf', 'a\r\nb\r\n');
  await cluster.put('mixed', 'first\r\nsecond\n');
  await withEditing('#/keys/crlf', async (page) => {
    assert.equal(await copied(page, 'button::-p-text(Copy value)'), 'a\r\nb\r\n');
    await startEditing(page, 'a\nb\nc');
    await save(page);
    assert.equal(await cluster.get('crlf'), 'a\r\nb\r\nc');

    await go(page, '#/keys/mixed');
    await waitForText(page, 'second');
    await press(page, 'Edit');
    await waitForText(page, 'would change the line endings');
  });
});

test('sizes are measured again after an edit', async () => {
  await cluster.put('sized/a', 'x');
  await withEditing('#/keys/sized/a', async (page) => {
    await press(page, 'Show sizes');
    await waitForText(page, /Total\s+1\s+8 B/);
    await startEditing(page, 'x'.repeat(13));
    await save(page);
    await waitForText(page, /Total\s+1\s+20 B/);
  });
});

test('double click on Restore writes once', async () => {
  await putAll('twice', 'one', 'two');
  await withEditing('#/history/twice', async (page) => {
    await holdWrites(page);
    await page.locator(RESTORE).click({ count: 2 });
    await page.evaluate(() => window.release());
    await waitForText(page, 'Saved');
    await waitFor('the new version is listed', async () => (await page.$$('select[size] option')).length === 3);

    // The second click may also come after the next button has appeared.
    await holdWrites(page);
    const button = await page.waitForSelector(RESTORE);
    await button.evaluate((node) => node.dispatchEvent(new MouseEvent('click', { detail: 2 })));
    assert.equal(await page.$('dialog, [aria-busy]'), null);
    assert.equal(await headerOf('twice', 'version'), '3');
  }, { expectedErrors: /^$/ });
});

test('missing key is created from its page', () => withEditing('#/keys/missing', async (page) => {
  await page.locator('section button::-p-text(New key)').click();
  await fill(page, 'textarea', 'created');
  await save(page);
  assert.equal(await cluster.get('missing'), 'created');
}));

test('creating a key that exists blames no other client', async () => {
  await cluster.put('taken', 'first');
  await withEditing('#/keys', async (page) => {
    await press(page, 'New key');
    await fill(page, 'input[name=name]', 'taken');
    await press(page, 'Save');
    await waitForText(page, 'This key already exists', 'first');
    assert.doesNotMatch(await textOf(page), /Another client/);
  });
});

test('Back and reload ask before they discard an edit', async () => {
  await cluster.put('draft', 'before');
  await withEditing('#/cluster', async (page) => {
    await go(page, '#/keys/draft');
    await startEditing(page, 'unsaved');
    const asksOnUnload = () => page.evaluate(() => !window.dispatchEvent(new Event('beforeunload', { cancelable: true })));
    assert.equal(await asksOnUnload(), true);

    await page.evaluate(() => history.back());
    await waitForText(page, 'Leave this page?');
    await page.keyboard.press('Escape');
    await waitForNoText(page, 'Leave this page?');
    assert.deepEqual(await page.$eval('textarea', ({ value }) => [value, location.hash]), ['unsaved', '#/keys/draft']);

    await page.evaluate(() => history.back());
    await press(page, 'Discard and leave');
    await waitForNoText(page, 'Key prefix');
    assert.deepEqual([await page.evaluate(() => location.hash), await asksOnUnload()], ['#/cluster', false]);
  });
});

test('common prefix of deleted keys ends at a whole character', async () => {
  for (const key of ['配置一', '配置丁']) await cluster.put(key, 'x');
  await cluster.requestOk('POST', '/v1/txn', { then: ['配置一', '配置丁'].map((key) => ({ delete: { key } })) });
  await withEditing('#/history', (page) => waitForText(page, '配置 · 2 keys'));
});

test('compacted version is reported instead of the previous diff', async () => {
  const [first, , , last] = await putAll('compacted', 'v1', 'v2', 'v3', 'v4');
  await withPage(cluster, '#/history/compacted', async (page) => {
    await waitForText(page, 'v3', 'v4');
    await cluster.requestOk('POST', '/v1/compact', { revision: last });
    await selectVersion(page, first);
    await waitForText(page, `Revision ${first} has been compacted`);
    assert.equal(await page.$('.diff'), null);
  });
});

// This test is the last, because it enables authentication.
test('write-only user creates a key after a confirmation', async () => {
  await cluster.enableAuth({ root: ['tall-ships-sail', 'root'], drop: ['quiet-harbour', 'inbox'] }, { inbox: [['WRITE', 'inbox/']] });
  await withPage(cluster, '#/keys', async (page) => {
    await logIn(page, 'drop', 'quiet-harbour');
    await waitForNoText(page, 'Username');
    await allowWriting(page);
    await press(page, 'New key');
    await fill(page, 'input[name=name]', 'elsewhere');
    await fill(page, 'textarea', 'hello');
    await press(page, 'Save');
    await waitForText(page, 'You do not have permission to do this');

    await fill(page, 'input[name=name]', 'inbox/a');
    await press(page, 'Save');
    await waitForText(page, 'This key may already exist');
    await press(page, 'Write anyway');
    await waitForText(page, 'Saved');
  }, { expectedErrors: /status of 40[13]/ });
  const asRoot = { Authorization: `Basic ${btoa('root:tall-ships-sail')}` };
  assert.equal((await cluster.requestOk('GET', '/v1/kv/inbox/a', undefined, asRoot)).text, 'hello');
});
