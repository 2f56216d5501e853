// Compare and undo: what the button names, typed times, busy keys, lost responses, and restricted users.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, fill, go, logIn, press, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';

const cluster = await Cluster.start('compare', { size: 1, flags: ['--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

const put = async (key, value) => (await cluster.put(key, value)).data.revision;
const timeOf = (revision) =>
  waitFor('the node has recorded the time', async () => (await cluster.requestOk('GET', `/v1/revision?revision=${revision}`)).data.time_ms);
const compareAt = (page, query) => go(page, `#/history?${new URLSearchParams(query)}`);

async function undo(page) {
  await page.locator('main button.main').click();
  await press(page, 'Undo');
}

// Overwrites keys under `prefix`, and returns the revision before that.
async function mistake(prefix, ...keys) {
  let from;
  for (const key of keys) from = await put(prefix + key, 'old');
  for (const key of keys) await put(prefix + key, 'bad');
  return from;
}

test('undo button names its revision, prefix and options, and is withdrawn when the form changes', async () => {
  const from = await mistake('s/', 'a/1', 'b/1');
  await withPage(cluster, `#/history?prefix=s/&from=${from}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, 'Undo 2 changes');
    assert.equal(await textOf(page, 'main button.main'), `Undo 2 changes under s/, back to revision ${from}`);

    // Any edit withdraws the button, until it is taken back.
    for (const name of ['start', 'from', 'to']) {
      await page.focus(`[name=${name}]`);
      await page.keyboard.type('1');
      await waitForText(page, 'The form has changed');
      assert.doesNotMatch(await textOf(page), /Undo \d/);
      await page.keyboard.press('Backspace');
      await waitForText(page, 'Undo 2 changes');
    }
    await page.locator('[name=exact]').click();
    await waitForNoText(page, 'Undo 2 changes');

    await fill(page, '[name=start]', 's/a/');
    await press(page, 'Compare');
    const label = `Undo 1 change under s/a/, back to revision ${from}, deleting created keys`;
    await press(page, label);
    assert.equal(await textOf(page, 'dialog h2'), label);
    await press(page, 'Undo');
    await waitForText(page, '1 change was undone.');
  });
  assert.deepEqual([await cluster.get('s/a/1'), await cluster.get('s/b/1')], ['old', 'bad']);
});

test('diff shows a change of lease, and Restore says that the lease stays', async () => {
  const from = await put('leased/a', 'same');
  const lease = await cluster.lease(3_600);
  await cluster.put('leased/a', 'same', `?lease=${lease}`);
  const change = new RegExp(`No lease\\s+Lease ${lease}\\s+Both values are the same`);

  await withPage(cluster, `#/history?prefix=leased/&from=${from}`, async (page) => {
    await page.locator('.differences summary').click();
    await waitForText(page, change);

    await go(page, '#/history/leased/a');
    await waitForText(page, 'Compare with', change);
    await allowWriting(page);
    await press(page, `Restore revision ${from}`);
    await waitForText(page, `The key now has lease ${lease}. It keeps that lease`);
  });
});

test('time of day that is still to come means yesterday', () => withPage(cluster, '#/history', async (page) => {
  const later = await page.evaluate(() => new Date(Date.now() + 5 * 60_000).toTimeString().slice(0, 5));
  await compareAt(page, { prefix: 's/', from: later });
  await waitForText(page, 'From revision ');
  assert.match(await textOf(page), /The history starts at.*created\ss\/a\/1/s);
}));

test('impossible and future points in time are errors', () => withPage(cluster, '#/history', async (page) => {
  const errors = [
    ...['25:99', '24:00', '9:60', '2026-02-30 09:30', 'Foo 1, 2026, 09:30:00'].map((text) => [text, 'is neither a revision nor a time']),
    ...['2999-01-01 09:30', '99999999'].map((text) => [text, 'is in the future']),
  ];
  for (const [from, message] of errors) {
    await compareAt(page, { from });
    await waitForText(page, new RegExp(`“${from}”|From revision `));
    assert.match(await textOf(page), new RegExp(`“${from}” ${message}`));
  }
  await compareAt(page, { from: '2020-01-01 09:30', to: '2020-01-01 09:40' });
  await waitForText(page, 'after both points in time');
}));

test('time shown for a change includes that change as To, in every format', async () => {
  const from = await put('timed', 'old');
  await timeOf(from);
  const changedAt = await timeOf(await put('timed', 'new'));
  await waitFor('that second has passed', () => Date.now() > changedAt + 1_000);
  await put('timed', 'later');

  await withPage(cluster, '#/history', async (page) => {
    const formats = await page.evaluate((ms) => [['en'], ['en', 'medium'], ['zh', 'medium']].map(([language, dateStyle]) =>
      new Intl.DateTimeFormat(language, { dateStyle, timeStyle: 'medium', hourCycle: 'h23' }).format(ms)), changedAt);
    for (const to of formats) {
      await go(page, '#/history');
      await waitForNoText(page, 'From revision ');
      await compareAt(page, { prefix: 'timed', from, to });
      await waitForText(page, 'From revision ');
      assert.match(await textOf(page), new RegExp(`to revision ${from + 1} .*changed\\stimed`, 's'), to);
    }
  });
});

// Runs in the page. Drops the responses to the next `count` writes, and after the first, every response if `isOffline`.
function loseResponses(count, isOffline) {
  const send = window.fetch;
  window.restoreNetwork = () => Object.assign(window, { fetch: send });
  let lost = 0;
  window.fetch = async (url, options) => {
    if (lost && isOffline) throw new TypeError('offline');
    const response = await send(url, options);
    if (options.headers['Idempotency-Key'] && lost++ < count) throw new TypeError('lost');
    return response;
  };
}

test('undo whose response is lost reports its true result', async () => {
  const from = await mistake('lost/', 'a', 'b', 'c');
  await withPage(cluster, `#/history?prefix=lost/&from=${from}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, 'Undo 3 changes');
    await put('lost/c', 'theirs');
    await page.evaluate(loseResponses, 1, false);
    await undo(page);
    await waitForText(page, /changes? (was|were) undone/);
    assert.match(await textOf(page), /2 changes were undone\. Skipped because another client modified them: 1\./);
  });
  assert.deepEqual(await Promise.all([...'abc'].map((key) => cluster.get(`lost/${key}`))), ['old', 'old', 'theirs']);
});

test('undo that is cut off after its write says so, and counts that write when it is finished', async () => {
  const from = await mistake('cut/', 'a', 'b');
  await withPage(cluster, `#/history?prefix=cut/&from=${from}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, 'Undo 2 changes');
    await page.evaluate(loseResponses, 1, true);
    await undo(page);
    await waitForText(page, 'Unfinished undo');
    assert.match(await textOf(page), /it is unknown whether 2 more changes were undone/);

    await page.reload();
    await allowWriting(page);
    await press(page, 'Finish the undo');
    await waitForText(page, '2 changes were undone.');
    assert.doesNotMatch(await textOf(page), /another client/);
  });
});

test('undo that outlasts a refresh of its screen updates the new one', async () => {
  const from = await mistake('fresh/', 'a');
  await withPage(cluster, `#/history?prefix=fresh/&from=${from}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, 'Undo 1 change');
    await page.evaluate(async () => {
      const { updateSession } = await import('/console/session.js');
      const send = window.fetch;
      window.fetch = (url, options) => {
        if (options.headers['Idempotency-Key']) updateSession('fresh');
        return send(url, options);
      };
    });
    await undo(page);
    await waitForText(page, '1 change was undone.');
    await waitForNoText(page, 'Unfinished undo', 'Undo 1 change');
  });
});

test('key with 20,000 changes is compared and undone', async () => {
  await put('busy/counter', 'old');
  const from = await mistake('busy/', 'quiet');
  const operations = Array.from({ length: 1_000 }, (_, at) => ({ put: { key: 'busy/counter', value: `${at}` } }));
  for (let batch = 0; batch < 21; batch += 1) await cluster.requestOk('POST', '/v1/batch', { operations });
  assert.ok((await put('busy/counter', 'last')) > from + 20_000);

  await withPage(cluster, `#/history?prefix=busy/&from=${from}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, 'From revision ');
    assert.match(await textOf(page), /Undo 2 changes/);
    await undo(page);
    await waitForText(page, '2 changes were undone.');
  });
  assert.equal(await cluster.get('busy/counter'), 'old');
});

test('node without the planner gets a clear message', () => withPage(cluster, '#/history', async (page) => {
  await page.evaluate(() => {
    const send = window.fetch;
    window.fetch = (url, options) => send(url.replace('/v1/undo-plan', '/v1/unknown'), options);
  });
  await compareAt(page, { from: 1 });
  await waitForText(page, 'The node runs an older version');
}, { expectedErrors: /status of 404/ }));

// Enables authentication, so it comes last.
test('restricted user compares and undoes each readable key once', async () => {
  const from = await mistake('r/', 'a/1', 'a/x/1', 'b/1', 'c/1');
  await cluster.enableAuth({ root: ['root-password', 'root'], anna: ['anna-password', 'one', 'two'] },
    { one: [['READWRITE', 'r/a/'], ['READ', 'q/']], two: [['READWRITE', 'r/a/x/'], ['READWRITE', 'r/c/']] });
  await withPage(cluster, `#/history?prefix=r/&from=${from}`, async (page) => {
    await logIn(page, 'anna', 'anna-password');
    await waitForText(page, 'Only keys that you can read are compared.');
    assert.deepEqual(await page.$$eval('.differences .name', (all) => all.map(({ innerText }) => innerText)), ['r/a/1', 'r/a/x/1', 'r/c/1']);
    await allowWriting(page);
    await undo(page);
    await waitForText(page, '3 changes were undone.');
  }, { expectedErrors: /status of 401/ });
});
