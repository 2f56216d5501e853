// Every screen with something to show, as everybody may come to see it: in light and dark colours, on a phone, in Chinese,
// by ear.

import assert from 'node:assert/strict';
import { readFileSync, readdirSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { PHONE, PLACES, allowWriting, closeBrowser, control, faults, figure, go, press, sees, textOf, visit } from './browser.mjs';
import { Cluster, WORK } from './cluster.mjs';
import { LOGIN, SCREENS, WORDS, administer, fill } from './sample.mjs';

const archive = join(WORK, 'screens-archive');
const cluster = await Cluster.start('screens', {
  flags: ['--console', 'full', '--archive-url', archive, '--archive-interval-seconds', '1', '--bcrypt-cost', '4'],
});
await fill(cluster);
await administer(cluster);
const [name, password] = LOGIN;
const { data: { token } } = await cluster.must('POST', '/v3/auth/authenticate', { name, password });
const root = { Authorization: `Bearer ${token}` };

after(closeBrowser);
after(() => cluster.stop());

// A login is kept by the tab, where this puts it before the page begins.
const asRoot = `sessionStorage.setItem('user', 'root'); sessionStorage.setItem('token', ${JSON.stringify(token)});`;

async function show(page, place) {
  if (place === 'live') {
    await sees(page, /Live from node|实时，来自节点/);
    await cluster.must('PUT', '/v1/kv/sessions/last-cleanup', 'now', root);
  }
}

const isWithin = (page) => page.evaluate(() => {
  const { scrollWidth } = document.scrollingElement;
  // Names what sticks out, but for that which scrolls by itself.
  const scrolls = (node) => node && (getComputedStyle(node).overflowX !== 'visible' || scrolls(node.parentElement));
  const out = [...document.querySelectorAll('#page *')]
    .filter((node) => node.getBoundingClientRect().right > 391 && !scrolls(node.parentElement));
  return { scrollWidth, out: out.map((node) => node.outerHTML.slice(0, 150)) };
});

for (const place of PLACES) {
  const [hash, ...words] = SCREENS[place];
  test(`${place} shows what there is, in both schemes and on a phone`, () => visit(cluster, hash, async (page) => {
    await show(page, place);
    await sees(page, ...words);
    assert.deepEqual(await faults(page), [], 'in light colours');
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: 'dark' }]);
    assert.deepEqual(await faults(page), [], 'in dark colours');
    await page.setViewport(PHONE);
    await sees(page, ...words.slice(0, 1));
    assert.deepEqual(await isWithin(page), { scrollWidth: 390, out: [] });
    assert.deepEqual(await faults(page), [], 'on a phone');
  }, { before: asRoot }));
}

test('no time stands at the very end of an axis, where it would stick out of a phone', () => visit(cluster, '#/load', async (page) => {
  const places = await page.evaluate(async () => {
    const { heatMap } = await import('/console/chart.js');
    const { node, draw } = heatMap({ write: String });
    // An hour that ends on the hour.
    draw([], Array.from({ length: 60 }, (_, minute) => minute * 60_000));
    return [...node.querySelectorAll('.axis small')].map(({ style }) => style.left);
  });
  assert.deepEqual(places, ['0%', '25%', '50%', '75%']);
}, { before: asRoot }));

// COMMON are words of both languages: names of the sample, units, and the button that leads back.
const COMMON = new Set(['Kvorum', 'English', 'JSON', 'YAML', 'KiB', 'MiB', 'GiB', 'TiB', 'root', 'kvorum', 'monitoring',
  ...`${WORDS} ${archive}`.match(/[A-Za-z]+/g)]);

// leftovers gives the English words in a text or in what stands for it: titles, labels, placeholders. Code and keys are
// nobody's language, and neither is what a node is called.
const leftovers = async (page) => {
  const told = await page.evaluate(() => {
    const texts = [document.title];
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_ELEMENT | NodeFilter.SHOW_TEXT, (node) =>
      (node.nodeType === Node.ELEMENT_NODE && node.matches('code, pre, kbd, svg, noscript') ? NodeFilter.FILTER_REJECT : NodeFilter.FILTER_ACCEPT));
    while (walker.nextNode()) {
      const { currentNode: node } = walker;
      if (node.nodeType === Node.TEXT_NODE) texts.push(node.data);
      else for (const one of ['title', 'aria-label', 'placeholder', 'aria-valuetext']) texts.push(node.getAttribute(one) ?? '');
    }
    return texts;
  });
  // A text that is missing is shown by its name, such as `key.none`.
  return told.flatMap((text) => text.match(/\b[a-z]+\.[a-z_]+[A-Za-z]*\b|\b[A-Za-z]{3,}\b/g) ?? [])
    .filter((word) => !word.split('.').every((part) => COMMON.has(part)));
};

for (const place of PLACES) {
  test(`${place} is Chinese for those who read that`, () => visit(cluster, SCREENS[place][0], async (page) => {
    await show(page, place);
    await sees(page, { cluster: '集群运行正常', keys: '键前缀', history: '对比版本', live: '实时，来自节点',
      leases: '锁与选举', users: '所有调用方都必须登录', backups: '可恢复过去', load: '各前缀的负载' }[place]);
    assert.equal(await page.$eval('html', ({ lang }) => lang), 'zh');
    assert.deepEqual(await leftovers(page), []);
  }, { before: asRoot, language: 'zh-CN' }));
}

test('dialogs are Chinese, too, and nothing is wrong with them', () => visit(cluster, '#/keys/config/flags', async (page) => {
  const look = async (dialog) => {
    await sees(page, dialog);
    assert.deepEqual(await leftovers(page), []);
    assert.deepEqual(await faults(page), []);
    await page.keyboard.press('Escape');
  };
  await sees(page, '"owner": "web"');
  await press(page, '快捷键');
  await look('启用快捷键');
  await press(page, '写入已关闭');
  await press(page, '编辑');
  await look('或从文件读取值');
  await press(page, '新建键');
  await look('取消');
  await press(page, '删除');
  await look('在历史保留期间可以恢复');
}, { before: asRoot, language: 'zh-CN' }));

test('every text that a script names is there in both languages', () => visit(cluster, '#/cluster', async (page) => {
  const folder = new URL('../../console/', import.meta.url);
  const files = readdirSync(folder, { recursive: true }).filter((file) => file.endsWith('.js'));
  const named = files.flatMap((file) => [...readFileSync(new URL(file, folder), 'utf8').matchAll(/\bt\('([\w.]+)'/g)].map(([, key]) => key));
  assert.ok(named.length > 100);
  const missing = await page.evaluate(async (keys, places) => {
    const { speak, t } = await import('/console/i18n.js');
    await Promise.all(places.map((place) => import(`/console/screens/${place}.js`)));
    speak('zh');
    return keys.filter((key) => !/\p{Script=Han}/u.test(t(key)) && !['tool.language', 'lease.of'].includes(key));
  }, named, PLACES);
  assert.deepEqual(missing, []);
}, { before: asRoot }));

// TROUBLES are changes to the second of the members' statuses, or to the member, each with the words and the command for it.
const TROUBLES = [
  [{ alarms: [{ alarm: 'NOSPACE', member_id: 2 }] }, {}, 'Node 2 is out of space.', 'kvorum compact REVISION'],
  [{ alarms: [{ alarm: 'CORRUPT', member_id: 2 }] }, {}, 'The CORRUPT alarm of node 2', 'kvorum status'],
  [{ corruption: 'a block is broken' }, {}, 'Node 2 reports: a block is broken', 'kvorum status'],
  [{ ready: false, not_ready_reason: 'it is starting' }, {}, 'Node 2 reports: it is starting', 'kvorum status'],
  [{ cert_expires_in_days: 1 }, {}, 'The certificate of node 2 has 1 day left.', 'kvorum cert --node kv2=127.0.0.1'],
  [{ disk_free_bytes: 3 * 2 ** 30, disk_reserve_bytes: 2 * 2 ** 30 }, {}, 'Node 2 has 3 GiB of disk space left. Below 2 GiB', 'kvorum del'],
  [{ security_warnings: [{ code: 'w', message: 'all may', command: 'kvorum auth enable' }] }, {}, 'Node 2 is open: all may', 'kvorum auth enable'],
  [{}, { lag: 50_000 }, 'Node 2 is 50,000 entries behind.', 'kvorum member list'],
];

test('every trouble is told with the command that helps', () => visit(cluster, '#/cluster', async (page) => {
  for (const [status, member, ...words] of TROUBLES) {
    await page.evaluate((...told) => {
      window.told = told;
    }, status, member);
    await sees(page, ...words);
    assert.doesNotMatch(await page.title(), /healthy/);
    assert.deepEqual(await faults(page), []);
  }
}, { before: `${asRoot}{
  const { fetch } = window;
  window.fetch = async (url, given) => {
    const answer = await fetch(url, given);
    if (!window.told || !url.endsWith('/v1/members')) return answer;
    const data = await answer.json();
    Object.assign(data.members[1].status, window.told[0]);
    Object.assign(data.members[1], window.told[1]);
    return new Response(JSON.stringify(data), answer);
  };
}` }));

test('nothing is cut off, crowded or far apart', async () => {
  await cluster.must('PUT', '/v1/kv/blob/random', new Uint8Array(64).fill(200), root);
  await visit(cluster, '#/keys/blob/random', async (page) => {
    const between = (upper, lower) => page.evaluate((...parts) => {
      const [one, other] = parts.map((part) => document.querySelector(part).getBoundingClientRect());
      return other.top - one.bottom;
    }, upper, lower);
    await sees(page, 'c8c8c8c8');
    assert.ok(await page.$eval('.value', (node) => node.scrollWidth <= node.clientWidth), 'a hex dump fits');
    await press(page, 'All keys', 'link');
    await sees(page, 'config/');
    await go(page, SCREENS.history[0]);
    await allowWriting(page);
    await sees(page, 'Restore this version');
    assert.ok((await between('.diff button', '.diff pre')) >= 8);
    await page.setViewport(PHONE);
    await go(page, '#/keys/blob/random');
    await sees(page, 'c8c8c8c8', /blob\/\s+random/);
    assert.ok((await between('[role=treeitem]', 'h2.name')) < 40);
  }, { before: asRoot });
});

test('the page names every script of the first screen, so that all are loaded at once', () => {
  const read = (file) => readFileSync(new URL(`../../console/${file}`, import.meta.url), 'utf8');
  const named = Array.from(read('index.html').matchAll(/"([\w/]+\.js)"/g), ([, file]) => file);
  const needed = named.flatMap((file) => Array.from(read(file).matchAll(/ from '\.+\/(.*)'/g), ([, one]) => one));
  assert.deepEqual(['screens/cluster.js', ...needed].filter((file) => !named.includes(file)), []);
});

test('the language and the colours that somebody chooses stay', () => visit(cluster, '#/cluster', async (page) => {
  await press(page, '中文');
  await sees(page, '集群运行正常');
  await press(page, '跟随系统');
  await press(page, '浅色');
  await page.reload();
  await sees(page, '集群运行正常', '深色');
  assert.equal(await page.evaluate(() => getComputedStyle(document.body).backgroundColor), 'rgb(15, 18, 20)');
}, { before: asRoot }));

test('the first screen is painted without a word from other places', () => visit(cluster, '', async (page) => {
  await sees(page, 'The cluster is healthy');
  const { paint, hosts } = await page.evaluate(() => ({
    paint: performance.getEntriesByName('first-contentful-paint')[0].startTime,
    hosts: [...new Set(performance.getEntriesByType('resource').map((one) => new URL(one.name).host))],
  }));
  figure('first contentful paint of the cluster screen', `${Math.round(paint)} ms`);
  assert.deepEqual(hosts.filter((host) => !cluster.endpoints.includes(host)), []);
  assert.match(await textOf(page, 'main'), /Node \d/);
  await control(page, 'button', 'Log out root').wait();
}, { before: asRoot }));
