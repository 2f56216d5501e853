// The screens and the editor on a small phone, and in a window just narrow enough for the tablet layout.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { SCREEN_NAMES, closeBrowser, go, press, waitForText, withPage } from './browser.mjs';
import { Cluster } from './cluster.mjs';
import { SCREENS, fill } from './sample.mjs';

const cluster = await Cluster.start('widths', { size: 1, flags: ['--console', 'full'] });
await fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

// A text that each screen shows once it has loaded.
const LOADED = {
  cluster: 'p99', keys: '"banner": true', history: 'Restore', live: 'Live from node', leases: 'elections/scheduler',
  users: 'Authentication is', backups: /backup is|archive/i, load: 'config/checkout/',
};

// Returns the elements that stick out of the window, except those in a container that scrolls or clips them.
const overflowing = (page) => page.evaluate(() => {
  const isClipped = (node) => node && !node.matches('dialog') && (getComputedStyle(node).overflowX !== 'visible' || isClipped(node.parentElement));
  return [...document.querySelectorAll('#page *, #tools *, dialog, dialog *')]
    .filter((node) => {
      const { left, right } = node.getBoundingClientRect();
      return (left < -1 || right > innerWidth + 1) && !isClipped(node.parentElement);
    })
    .map((node) => node.outerHTML.slice(0, 150));
});

for (const width of [375, 1_000]) {
  test(`screens and dialogs fit a width of ${width} px`, () => withPage(cluster, '#/cluster', async (page) => {
    await press(page, 'Enable editing');
    for (const screen of SCREEN_NAMES) {
      await go(page, SCREENS[screen][0]);
      await waitForText(page, LOADED[screen]);
      assert.deepEqual(await overflowing(page), [], screen);
    }

    await go(page, SCREENS.keys[0]);
    await press(page, 'Edit');
    assert.deepEqual(await overflowing(page), [], 'editor');
    await cluster.put('config/flags', JSON.stringify({ banner: true, width, long: 'x'.repeat(500) }));
    await press(page, 'Save');
    await waitForText(page, 'Their version');
    assert.deepEqual(await overflowing(page), [], 'conflict');

    // Only a phone shows the sides below each other.
    const [theirs, yours] = await page.$$eval('.diff > .pair > *', (all) => all.map(({ offsetTop }) => offsetTop));
    assert.equal(theirs < yours, width === 375);
  }, { viewport: { width, height: 800 }, expectedErrors: /status of 412/ }));
}
