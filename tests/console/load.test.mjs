// The Load screen with many prefixes, and advice in Chinese.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, test } from 'node:test';

import { closeBrowser, press, waitForText, withPage } from './browser.mjs';
import { Cluster } from './cluster.mjs';

const cluster = await Cluster.start('load', { size: 1 });
const then = Array.from({ length: 100 }, (_, id) => ({ put: { key: `users/${id}/profile`, value: 'x' } }));
await cluster.requestOk('POST', '/v1/txn', { then });
await cluster.put('users/index', 'x');
await cluster.put('config/app/flags', 'x');

after(closeBrowser);
after(() => cluster.stop());

const rowsOf = (page) => page.$$eval('.heat li', (rows) => rows.map((row) => row.innerText.replace('\n', ' ')));

for (const width of [375, 1000]) {
  test(`load shows totals by top-level prefix at ${width} px`, () => withPage(cluster, '#/load', async (page) => {
    await waitForText(page, 'config/app/');
    const rows = await rowsOf(page);
    assert.deepEqual([rows.length, rows[0], rows.at(-1)], [7, 'users/ 101', 'config/app/ 1']);
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), width);

    await press(page, 'Show 95 more prefixes');
    assert.equal((await rowsOf(page)).length, 102);
  }, { viewport: { width, height: 800 } }));
}

test('every comment in the advice on members is translated', () => withPage(cluster, '', async (page) => {
  const source = readFileSync(new URL('../../crates/api/src/advice.rs', import.meta.url), 'utf8');
  // Comments with placeholders or escapes differ from their source, and one is only for the CLI.
  const comments = source.split('#[cfg(test)]')[0].match(/(?<=^|[ "])# [^"\n{\\]+(?=["\n])/gm)
    .filter((comment) => !comment.includes('runs another release'));
  assert.ok(comments.length > 15);

  const english = await page.evaluate(async (steps) => {
    const [issue] = (await import('/console/advice.js')).issuesOf('healthy', [{ code: 'x', message: '', steps }]);
    return issue.steps.filter((step) => !/\p{Script=Han}/u.test(step));
  }, comments);
  assert.deepEqual(english, []);
}, { language: 'zh-CN' }));
