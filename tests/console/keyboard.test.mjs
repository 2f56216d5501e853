// Keyboard-only use of the console: finding, viewing and editing a key.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { closeBrowser, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, waitFor } from './cluster.mjs';
import { fill } from './sample.mjs';

const cluster = await Cluster.start('keyboard', { size: 1, flags: ['--console', 'full'] });
await fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

// Returns the focused element's accessible name, and whether its focus ring is visible.
const focused = (page) => page.evaluate(() => {
  const node = document.activeElement;
  const { outlineStyle, outlineWidth } = getComputedStyle(node);
  const { width, height } = node.getBoundingClientRect();
  return {
    name: node.getAttribute('aria-label') ?? node.labels?.[0]?.innerText ?? node.innerText ?? '', tag: node.localName,
    isVisible: outlineStyle !== 'none' && parseFloat(outlineWidth) > 0 && width > 4 && height > 4,
  };
});

// Presses Tab until the named control has the focus, asserting a visible focus ring at each stop. Returns their names.
async function tabTo(page, name) {
  const passed = [];
  for (let press = 0; press < 60; press += 1) {
    const now = await focused(page);
    if (now.tag !== 'body') {
      assert.ok(press === 0 || now.isVisible, `the focus ring is visible on ${JSON.stringify(now)}`);
      passed.push(now.name.trim());
      if (now.name.trim().startsWith(name)) return passed;
    }
    await page.keyboard.press('Tab');
  }
  throw new Error(`Tab never reached ${name}; it reached ${passed.join(', ')}`);
}

// Waits until a screen is shown and the focus is at its start.
async function waitForScreen(page, title) {
  await waitForText(page, title);
  await waitFor(`${title} has the focus`, () => page.evaluate(() => document.activeElement.matches('main, h1')));
}

test('key is found and edited by keyboard', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'The cluster is healthy');
  const first = await tabTo(page, 'Cluster');
  assert.deepEqual(first.map((name) => name.split('\n')[0].trim()), ['Skip to content', 'Kvorum', 'Cluster'], 'the tab order starts at the top');
  assert.deepEqual(await tabTo(page, 'Load'), ['Cluster', 'Keys', 'History', 'Live', 'Leases', 'Users', 'Backups', 'Load']);
  await tabTo(page, 'Enable editing');
  await page.keyboard.press('Enter');
  await waitForText(page, 'Disable editing');

  await page.keyboard.type('gk');
  await waitForScreen(page, 'Key prefix');
  await waitForText(page, 'config/');
  await page.keyboard.press('/');
  assert.match((await focused(page)).name, /Key prefix/);
  await tabTo(page, 'Keys');
  assert.equal(await page.evaluate(() => document.activeElement.role), 'tree');

  // The tree begins with /registry/; config/ follows.
  const active = () => page.evaluate(() => document.getElementById(document.activeElement.getAttribute('aria-activedescendant'))?.innerText);
  for (let press = 0; press < 9 && (await active()) !== 'config/'; press += 1) await page.keyboard.press('ArrowDown');
  await page.keyboard.press('ArrowRight');
  await waitForText(page, 'checkout/');
  for (let press = 0; press < 9 && (await active()) !== 'flags'; press += 1) await page.keyboard.press('ArrowDown');
  await page.keyboard.press('Enter');
  await waitForText(page, '"owner": "web"');

  await tabTo(page, 'Edit');
  await page.keyboard.press('Enter');
  await waitFor('the value has the focus', async () => (await focused(page)).tag === 'textarea');
  await page.keyboard.down('Control');
  await page.keyboard.press('a');
  await page.keyboard.up('Control');
  await page.keyboard.type('typed');
  // An accidental Escape must not discard the text.
  await page.keyboard.press('Escape');
  await tabTo(page, 'Save');
  await page.keyboard.press('Enter');
  await waitForText(page, 'not valid JSON');
  assert.deepEqual(await tabTo(page, 'Save anyway'), ['Cancel', 'Save anyway']);
  await page.keyboard.press('Enter');
  await waitForText(page, 'Saved');
  assert.equal(await cluster.get('config/flags'), 'typed');
  await waitFor('the focus is restored', async () => (await focused(page)).name === 'Edit');
}));

test('shortcuts open every screen, are listed, and can be disabled', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'The cluster is healthy');
  await page.keyboard.type('?');
  await waitForText(page, 'Use shortcuts');
  const shortcuts = await page.$$eval('dialog dt', (lines) => lines.map(({ innerText }) => innerText.replace(/\s/g, '')));
  assert.equal(shortcuts.length, new Set(shortcuts).size);
  await page.keyboard.press('Escape');
  await waitForNoText(page, 'Use shortcuts');
  const chords = shortcuts.filter((keys) => keys.length === 2);
  assert.equal(chords.length, 8);
  for (const keys of chords) {
    const before = page.url();
    await page.keyboard.type(keys);
    await waitFor(`${keys} opens a screen`, () => page.url() !== before);
  }
  assert.match(page.url(), /#\/load$/);
  await waitForScreen(page, 'Load by prefix');
  await page.keyboard.type('?');
  await tabTo(page, 'Use shortcuts');
  await page.keyboard.press('Space');
  await page.keyboard.press('Escape');
  await waitForNoText(page, 'Use shortcuts');
  await page.keyboard.type('gk');
  assert.match(page.url(), /#\/load$/);
}));

test('shortcuts work immediately after a dialog closes', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'The cluster is healthy');
  await page.keyboard.type('?');
  await tabTo(page, 'Use shortcuts');
  // Use a single task, so that no frame is rendered in between.
  await page.evaluate(() => {
    const target = document.activeElement;
    document.querySelector('dialog').close();
    for (const key of 'gk') target.dispatchEvent(new KeyboardEvent('keydown', { key, bubbles: true }));
  });
  await waitForScreen(page, 'Key prefix');
}));

test('skip link focuses the content', () => withPage(cluster, '#/keys', async (page) => {
  await waitForText(page, 'config/');
  await page.keyboard.press('Tab');
  await page.keyboard.press('Enter');
  assert.equal(await page.evaluate(() => document.activeElement.id), 'main');
}));
