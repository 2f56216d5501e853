// The main way through the console without a pointer: to a key, its value, and a change of it.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { closeBrowser, misses, sees, visit } from './browser.mjs';
import { Cluster, until } from './cluster.mjs';
import { fill } from './sample.mjs';

const cluster = await Cluster.start('keyboard', { size: 1, flags: ['--console', 'full'] });
await fill(cluster);

after(closeBrowser);
after(() => cluster.stop());

// focused tells what has the focus: its name for a screen reader, and whether that can be seen.
const focused = (page) => page.evaluate(() => {
  const node = document.activeElement;
  const { outlineStyle, outlineWidth } = getComputedStyle(node);
  const { width, height } = node.getBoundingClientRect();
  return {
    name: node.getAttribute('aria-label') ?? node.labels?.[0]?.innerText ?? node.innerText ?? '', tag: node.localName,
    isSeen: outlineStyle !== 'none' && parseFloat(outlineWidth) > 0 && width > 4 && height > 4,
  };
});

// tabTo presses Tab until the control of that name has the focus, which every one on the way shows. It gives their names.
async function tabTo(page, name) {
  const passed = [];
  for (let press = 0; press < 60; press += 1) {
    const now = await focused(page);
    if (now.tag !== 'body') {
      assert.ok(press === 0 || now.isSeen, `the focus can be seen on ${JSON.stringify(now)}`);
      passed.push(now.name.trim());
      if (now.name.trim().startsWith(name)) return passed;
    }
    await page.keyboard.press('Tab');
  }
  throw new Error(`Tab does not come to ${name}, but to ${passed.join(', ')}`);
}

// arrives waits for a screen, at whose beginning the keyboard is then.
async function arrives(page, words) {
  await sees(page, words);
  await until(`${words} has the focus`, () => page.evaluate(() => document.activeElement.matches('main, h1')));
}

test('a key is found and changed without a pointer', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  const first = await tabTo(page, 'Cluster');
  assert.deepEqual(first, ['Skip to content', 'Kvorum', 'Cluster'], 'the way begins at the top');
  assert.deepEqual(await tabTo(page, 'Load'), ['Cluster', 'Keys', 'History', 'Live', 'Leases', 'Users', 'Backups', 'Load']);
  await tabTo(page, 'Writing is off');
  await page.keyboard.press('Enter');
  await sees(page, 'Writing is on');

  await page.keyboard.type('gk');
  await arrives(page, 'Key prefix');
  await sees(page, 'config/');
  await page.keyboard.press('/');
  assert.match((await focused(page)).name, /Key prefix/);
  await tabTo(page, 'Keys');
  assert.equal(await page.evaluate(() => document.activeElement.role), 'tree');

  // The tree begins with /registry/; config/ follows.
  const active = () => page.evaluate(() => document.getElementById(document.activeElement.getAttribute('aria-activedescendant'))?.innerText);
  for (let press = 0; press < 9 && (await active()) !== 'config/'; press += 1) await page.keyboard.press('ArrowDown');
  await page.keyboard.press('ArrowRight');
  await sees(page, 'checkout/');
  for (let press = 0; press < 9 && (await active()) !== 'flags'; press += 1) await page.keyboard.press('ArrowDown');
  await page.keyboard.press('Enter');
  await sees(page, '"owner": "web"');

  await tabTo(page, 'Edit');
  await page.keyboard.press('Enter');
  await until('the value has the focus', async () => (await focused(page)).tag === 'textarea');
  await page.keyboard.down('Control');
  await page.keyboard.press('a');
  await page.keyboard.up('Control');
  await page.keyboard.type('typed');
  // A slip of the finger must not lose what was typed.
  await page.keyboard.press('Escape');
  await tabTo(page, 'Save');
  await page.keyboard.press('Enter');
  await sees(page, 'Saved');
  assert.equal(await cluster.get('config/flags'), 'typed');
  await until('the focus is where it was', async () => (await focused(page)).name === 'Edit');
}));

test('shortcuts lead to every screen, are told, and can be switched off', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  await page.keyboard.type('?');
  await sees(page, 'Use shortcuts');
  const told = await page.$$eval('dialog dt', (lines) => lines.map(({ innerText }) => innerText.replace(/\s/g, '')));
  assert.equal(told.length, new Set(told).size);
  await page.keyboard.press('Escape');
  await misses(page, 'Use shortcuts');
  const ways = told.filter((keys) => keys.length === 2);
  assert.equal(ways.length, 8);
  for (const keys of ways) {
    const before = page.url();
    await page.keyboard.type(keys);
    await until(`${keys} leads to a screen`, () => page.url() !== before);
  }
  assert.match(page.url(), /#\/load$/);
  await arrives(page, 'Load by prefix');
  await page.keyboard.type('?');
  await tabTo(page, 'Use shortcuts');
  await page.keyboard.press('Space');
  await page.keyboard.press('Escape');
  await misses(page, 'Use shortcuts');
  await page.keyboard.type('gk');
  assert.match(page.url(), /#\/load$/);
}));

test('a shortcut counts as soon as a dialog is closed', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  await page.keyboard.type('?');
  await tabTo(page, 'Use shortcuts');
  // In one task, so that no frame comes between.
  await page.evaluate(() => {
    const target = document.activeElement;
    document.querySelector('dialog').close();
    for (const key of 'gk') target.dispatchEvent(new KeyboardEvent('keydown', { key, bubbles: true }));
  });
  await arrives(page, 'Key prefix');
}));

test('the content is one step away', () => visit(cluster, '#/keys', async (page) => {
  await sees(page, 'config/');
  await page.keyboard.press('Tab');
  await page.keyboard.press('Enter');
  assert.equal(await page.evaluate(() => document.activeElement.id), 'main');
}));
