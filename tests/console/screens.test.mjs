// Every screen with content: in light and dark themes, on a phone, in Chinese, and with accessibility checks.

import assert from 'node:assert/strict';
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { PHONE, SCREEN_NAMES, a11yViolations, allowWriting, closeBrowser, control, go, press, recordMetric, textOf, waitForNoText, waitForText, withPage } from './browser.mjs';
import { Cluster, WORK } from './cluster.mjs';
import { CLUSTER_NAME, LOGIN, SCREENS, WORDS, enableAuth, fill } from './sample.mjs';

const archive = join(WORK, 'screens-archive');
const cluster = await Cluster.start('screens', {
  clusterName: CLUSTER_NAME,
  flags: ['--console', 'full', '--archive-url', archive, '--archive-interval', '1s', '--bcrypt-cost', '4', '--slow-request', '1ms'],
});
await fill(cluster);
await enableAuth(cluster);
const [name, password] = LOGIN;
const { data: { token } } = await cluster.requestOk('POST', '/v3/auth/authenticate', { name, password });
const root = { Authorization: `Bearer ${token}` };

after(closeBrowser);
after(() => cluster.stop());

// Stores the login in the tab before the page loads.
const asRoot = `sessionStorage.setItem('user', 'root'); sessionStorage.setItem('token', ${JSON.stringify(token)});`;

async function show(page, screen) {
  if (screen === 'live') {
    await waitForText(page, /Live from node|实时，来自节点/);
    await cluster.requestOk('PUT', '/v1/kv/sessions/last-cleanup', 'now', root);
  }
}

const overflow = (page) => page.evaluate(() => {
  const { scrollWidth } = document.scrollingElement;
  // List the overflowing elements, except those in a scroll container.
  const scrolls = (node) => node && (getComputedStyle(node).overflowX !== 'visible' || scrolls(node.parentElement));
  const out = [...document.querySelectorAll('#page *')]
    .filter((node) => node.getBoundingClientRect().right > 391 && !scrolls(node.parentElement));
  return { scrollWidth, out: out.map((node) => node.outerHTML.slice(0, 150)) };
});

for (const screen of SCREEN_NAMES) {
  const [hash, ...texts] = SCREENS[screen];
  test(`${screen} screen renders in both themes and on a phone`, () => withPage(cluster, hash, async (page) => {
    await show(page, screen);
    await waitForText(page, /Kvorum\s+prod/, ...texts);
    assert.match(await page.title(), /^prod · .+ · Kvorum$/);
    assert.deepEqual(await a11yViolations(page), [], 'light theme');
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: 'dark' }]);
    assert.deepEqual(await a11yViolations(page), [], 'dark theme');
    await page.setViewport(PHONE);
    await waitForText(page, ...texts.slice(0, 1));
    assert.deepEqual(await overflow(page), { scrollWidth: 390, out: [] });
    assert.deepEqual(await a11yViolations(page), [], 'on a phone');
  }, { before: asRoot }));
}

test('time axis has no label at its end, which would overflow on a phone', () => withPage(cluster, '#/load', async (page) => {
  const positions = await page.evaluate(async () => {
    const { heatMap } = await import('/console/chart.js');
    const { node, draw } = heatMap({ format: String });
    // An hour that ends on the hour.
    draw([], Array.from({ length: 60 }, (_, minute) => minute * 60_000));
    return [...node.querySelectorAll('.axis small')].map(({ style }) => style.left);
  });
  assert.deepEqual(positions, ['0%', '25%', '50%', '75%']);
}, { before: asRoot }));

// Words that appear in both languages: sample data, units, and the language button.
const COMMON = new Set(['Kvorum', 'English', 'JSON', 'YAML', 'KiB', 'MiB', 'GiB', 'TiB', 'root', 'kvorum', 'monitoring', 'Raft', 'fsync',
  ...`${WORDS} ${archive}`.match(/[A-Za-z]+/g)]);

// Returns the English words in the page's text, titles, labels and placeholders. Code, keys and node names are exempt.
const untranslated = async (page) => {
  const visible = await page.evaluate(() => {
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
  // A missing translation is rendered as its key, such as `key.none`.
  return visible.flatMap((text) => text.match(/\b[a-z]+\.[a-z_]+[A-Za-z]*\b|\b[A-Za-z]{3,}\b/g) ?? [])
    .filter((word) => !word.split('.').every((part) => COMMON.has(part)));
};

for (const screen of SCREEN_NAMES) {
  test(`${screen} screen is fully translated into Chinese`, () => withPage(cluster, SCREENS[screen][0], async (page) => {
    await show(page, screen);
    await waitForText(page, { cluster: '集群运行正常', keys: '键前缀', history: '对比版本', live: '实时，来自节点',
      leases: '锁与选举', users: '已启用身份认证', backups: '可恢复过去', load: '各前缀的负载' }[screen]);
    assert.equal(await page.$eval('html', ({ lang }) => lang), 'zh');
    assert.deepEqual(await untranslated(page), []);
  }, { before: asRoot, language: 'zh-CN' }));
}

test('sizes are fully translated into Chinese', () => withPage(cluster, '#/keys', async (page) => {
  await press(page, '显示大小');
  await waitForText(page, '可回收垃圾', 'config/');
  assert.deepEqual(await untranslated(page), []);
}, { before: asRoot, language: 'zh-CN' }));

test('dialogs are translated and accessible', () => withPage(cluster, '#/keys/config/flags', async (page) => {
  const check = async (dialog) => {
    await waitForText(page, dialog);
    assert.deepEqual(await untranslated(page), []);
    assert.deepEqual(await a11yViolations(page), []);
    await page.keyboard.press('Escape');
  };
  await waitForText(page, '"owner": "web"');
  await press(page, '快捷键');
  await check('启用快捷键');
  await press(page, '启用编辑');
  await press(page, '编辑');
  await check('或从文件读取值');
  await press(page, '新建键');
  await check('取消');
  await press(page, '删除');
  await check('在历史保留期间可以恢复');
}, { before: asRoot, language: 'zh-CN' }));

test('every referenced text exists in both languages', () => withPage(cluster, '#/cluster', async (page) => {
  const dir = new URL('../../console/', import.meta.url);
  const files = readdirSync(dir, { recursive: true }).filter((file) => file.endsWith('.js'));
  const referenced = files.flatMap((file) => [...readFileSync(new URL(file, dir), 'utf8').matchAll(/\bt\('([\w.]+)'/g)].map(([, key]) => key));
  assert.ok(referenced.length > 100);
  const missing = await page.evaluate(async (keys, screens) => {
    const { setLanguage, t } = await import('/console/i18n.js');
    await Promise.all(screens.map((screen) => import(`/console/screens/${screen}.js`)));
    setLanguage('zh');
    return keys.filter((key) => !/\p{Script=Han}/u.test(t(key)) && !['tool.language', 'lease.of'].includes(key));
  }, referenced, SCREEN_NAMES);
  assert.deepEqual(missing, []);
}, { before: asRoot }));

// Patches to the second member's status and to the member itself, the server's advice, and the expected text and command.
const advice = (code, ...steps) => [{ code, severity: 'warning', node_id: 2, message: 'node 2 is odd', steps }];
const ISSUES = [
  [{}, {}, advice('alarm_nospace', 'kvorum du {cluster}\nkvorum compact REVISION {cluster}'), 'Node 2 is out of space.', /^kvorum du --context prod\nkvorum compact REVISION --context prod/m],
  [{}, {}, advice('alarm_corrupt', 'kvorum status {cluster}', 'kvorum alarm disarm corrupt {cluster}'), 'The CORRUPT alarm on node 2', 'kvorum status'],
  [{ corruption: 'a block is broken' }, {}, advice('corruption'), 'Node 2 reports: a block is broken', 'kvorum status'],
  [{ not_ready_reason: 'it is starting' }, {}, advice('not_ready'), 'Node 2 reports: it is starting', 'kvorum status'],
  [{ cannot_vote: 'it is empty' }, {}, advice('cannot_vote'), 'Node 2 cannot vote yet: it is empty'],
  [{ cert_expires_in_days: 1 }, {}, advice('certificate_expiry'), 'The certificate of node 2 expires in 1 day.'],
  [{}, {}, advice('low_disk'), 'Low disk space: node 2 is odd'],
  [{}, {}, advice('auth_disabled', 'kvorum auth enable {target}'), 'Security warning: node 2 is odd', 'kvorum auth enable --context prod'],
  [{}, {}, advice('backup_damaged', 'kvorum backup create /backup {cluster}'), 'Node 2 is odd', 'kvorum backup create /backup --context prod'],
  [{}, { status: null }, advice('unreachable', 'sudo systemctl start kvorum'), 'Node 2 (kv2) at', 'sudo systemctl start kvorum'],
  [{}, { lag: 50_000 }, advice('lagging'), 'Node 2 is 50,000 entries behind.'],
  [{}, {}, advice('upgrade_not_finalized'), 'An upgrade is not finalized, so the nodes can still be rolled back.'],
  [{}, {}, advice('added_by_a_later_release'), 'Problem: node 2 is odd'],
];

test('every problem is reported with its remedy', () => withPage(cluster, '#/cluster', async (page) => {
  for (const [status, member, problems, ...texts] of ISSUES) {
    await page.evaluate((...patches) => {
      window.patches = patches;
    }, status, member, problems);
    await waitForText(page, ...texts);
    assert.doesNotMatch(await page.title(), /healthy/);
    assert.deepEqual(await a11yViolations(page), []);
  }
}, { before: `${asRoot}{
  const { fetch } = window;
  window.fetch = async (url, options) => {
    const response = await fetch(url, options);
    if (!window.patches || !url.endsWith('/v1/members')) return response;
    const data = await response.json();
    Object.assign(data.members[1].status, window.patches[0]);
    Object.assign(data.members[1], window.patches[1]);
    data.advice = window.patches[2];
    return new Response(JSON.stringify(data), response);
  };
}` }));

test('node without a verdict is shown as unknown on both screens', () => withPage(cluster, '#/cluster', async (page) => {
  await waitForText(page, 'The state of backups, settings and security is unknown');
  assert.doesNotMatch(await page.title(), /healthy/);
  await go(page, '#/backups');
  await waitForText(page, 'The state of the backup is unknown', 'gives no verdict');
}, { before: `${asRoot}{
  const { fetch } = window;
  window.fetch = async (url, options) => {
    const response = await fetch(url, options);
    if (!url.endsWith('/v1/members') && !url.endsWith('/v1/backup/status')) return response;
    const data = await response.json();
    if (data.health) delete data.advice;
    return new Response(JSON.stringify({ ...data, health: undefined, backup_health: undefined }), response);
  };
}` }));

test('client commands select the cluster, and offline commands do not', () => withPage(cluster, '#/backups', async (page) => {
  await waitForText(page, /kvorum undo PREFIX --since '.*' --prefix --context prod/);
  assert.doesNotMatch(await textOf(page, '.code pre'), /--context|--endpoints/);
  // Without a quoted name, the shell would run the rest of it.
  await page.evaluate(async () => (await import('/console/api.js')).updateSession('cluster', { cluster: { name: "it's; ls" } }));
  await waitForText(page, "--context 'it'\\''s; ls'");
}, { before: asRoot }));

test('layout has no clipping or bad spacing', async () => {
  await cluster.requestOk('PUT', '/v1/kv/blob/random', new Uint8Array(64).fill(200), root);
  await withPage(cluster, '#/keys/blob/random', async (page) => {
    const between = (upper, lower) => page.evaluate((...parts) => {
      const [one, other] = parts.map((part) => document.querySelector(part).getBoundingClientRect());
      return other.top - one.bottom;
    }, upper, lower);
    await waitForText(page, 'c8c8c8c8');
    assert.ok(await page.$eval('.value', (node) => node.scrollWidth <= node.clientWidth), 'a hex dump fits');
    await press(page, 'All keys', 'link');
    await waitForText(page, 'config/');
    await go(page, SCREENS.history[0]);
    await allowWriting(page);
    await waitForText(page, 'Restore revision');
    assert.ok((await between('.diff button', '.diff pre')) >= 8);
    await page.setViewport(PHONE);
    await go(page, '#/keys/blob/random');
    await waitForText(page, 'c8c8c8c8', /blob\/\s+random/);
    assert.ok((await between('[role=treeitem]', 'h2.name')) < 40);
  }, { before: asRoot });
});

test('page preloads every script of the first screen', () => {
  const read = (file) => readFileSync(new URL(`../../console/${file}`, import.meta.url), 'utf8');
  const referenced = Array.from(read('index.html').matchAll(/"([\w/]+\.js)"/g), ([, file]) => file);
  const needed = referenced.flatMap((file) => Array.from(read(file).matchAll(/ from '\.+\/(.*)'/g), ([, one]) => one));
  assert.deepEqual(['screens/cluster.js', ...needed].filter((file) => !referenced.includes(file)), []);
});

test('language and theme persist across reloads', () => withPage(cluster, '#/cluster', async (page) => {
  await press(page, '中文');
  await waitForText(page, '集群运行正常');
  await press(page, '跟随系统');
  await press(page, '浅色');
  await page.reload();
  await waitForText(page, '集群运行正常', '深色');
  assert.equal(await page.evaluate(() => getComputedStyle(document.body).backgroundColor), 'rgb(15, 18, 20)');
}, { before: asRoot }));

test('first screen loads no external resources', () => withPage(cluster, '', async (page) => {
  await waitForText(page, 'The cluster is healthy');
  const { paint, hosts } = await page.evaluate(() => ({
    paint: performance.getEntriesByName('first-contentful-paint')[0].startTime,
    hosts: [...new Set(performance.getEntriesByType('resource').map((one) => new URL(one.name).host))],
  }));
  recordMetric('first contentful paint of the cluster screen', `${Math.round(paint)} ms`);
  assert.deepEqual(hosts.filter((host) => !cluster.endpoints.includes(host)), []);
  assert.match(await textOf(page, 'main'), /Node \d/);
  await control(page, 'button', 'Log out root').wait();
}, { before: asRoot }));
