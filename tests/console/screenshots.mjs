// Takes a screenshot of each screen in both themes, into the `png` directory of CONSOLE_WORK.
//
// Responses are mocked to show hours of metrics and load, days of backups, a large store and slow requests.

import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import { SCREEN_NAMES, allowWriting, closeBrowser, go, press, waitForText, withPage } from './browser.mjs';
import { Cluster, WORK } from './cluster.mjs';
import { CLUSTER_NAME, LOGIN, SCREENS, enableAuth, fill } from './sample.mjs';

// Runs in the page. Mocks an hour of metrics and load, two weeks of backups, sizes and slow requests.
function mockHistory() {
  const { fetch } = window;
  const minutes = Array.from({ length: 60 }, (_, at) => at);
  const wave = (min, max, phase) => minutes.map((at) => Math.round(min + (max - min) * (0.5 + 0.5 * Math.sin((at + phase) / 7)) * (0.8 + 0.2 * Math.sin(at * 9))));
  const burst = (from, to, count) => minutes.map((at) => (at >= from && at < to ? count + 13 * (at % 5) : 0));
  const MIB = 2 ** 20;
  const sized = (prefix, keys, live, history) => ({ prefix, keys, bytes: live * MIB, history_bytes: history * MIB });
  const slow = (seconds, request, user, key, stages, end) => ({ time_ms: Date.now() - seconds * 1e3, request, outcome: 'ok', user, remote: `10.1.4.17:${41_000 + seconds}`,
    keys: [{ key, range_end: end }], duration_us: Object.values(stages).reduce((all, us) => all + us), stages_us: stages });
  const mocks = {
    '/v1/usage': (data) => ({ ...data, entries: [sized('/', 41_870, 212.4, 655.1), sized('config/', 1_204, 3.1, 48.7), sized('imports/', 0, 0, 390.2),
      sized('locks/', 2, 0.0001, 1.3), sized('services/', 96, 0.02, 12.9), sized('sessions/', 5_038, 9.6, 141.5)],
    disk: { ...data.disk, state_bytes: 96 * MIB, history_bytes: 512 * MIB, garbage_bytes: 143 * MIB, log_bytes: 64 * MIB, snapshot_bytes: 88 * MIB } }),
    '/v1/slow-requests': (data) => ({ ...data, requests: [
      [slow(41, 'put', 'deploy', 'config/checkout/production.yaml', { admission: 9e3, fsync: 412e3, replication: 31e3, apply: 4e3 }),
        slow(930, 'read-only range', 'anna', '/registry/pods/', { admission: 1e3, read_index: 22e3, scan: 264e3 }, '/registry/pods0')],
      [slow(44, 'txn', 'deploy', 'config/checkout/staging.yaml', { admission: 188e3, forwarding: 12e3, fsync: 71e3, replication: 26e3, apply: 9e3 })],
      [slow(1_310, 'put', 'root', 'sessions/last-cleanup', { admission: 2e3, forwarding: 1_240e3, fsync: 8e3, replication: 96e3, apply: 1e3 })],
    ][data.node_id - 1] }),
    '/v1/metrics/history': (data) => ({ ...data, steps: Array.from({ length: 360 }, (_, at) => {
      const busy = (0.6 + 0.3 * Math.sin(at / 41) + 0.06 * Math.sin(at / 3.1) + 0.04 * Math.sin(at * 7)) * (at === 212 ? 0.4 : 1);
      const nodes = at >= 212 && at < 231 ? [1, 3] : [1, 2, 3];
      return { time_ms: (Math.floor(data.now_ms / 1e4) - 359 + at) * 1e4, nodes, ready: nodes, reads: 7_400 * busy, writes: 1_650 * busy,
        write_us: [900 + 600 * busy, at === 212 ? 7_600 : 2_400 + 2_100 * busy], log_sync_us: [350 + 200 * busy, 900 + 900 * busy] };
    }) }),
    '/v1/members': (data) => ({ ...data, members: data.members.map((member) =>
      ({ ...member, status: { ...member.status, uptime_seconds: member.id === 2 ? 1_290 : 2_012_000 } })) }),
    '/v1/load': (data) => ({ ...data, prefixes: [
      { prefix: '/registry/pods/', reads: wave(900, 4200, 0), writes: wave(40, 390, 3) },
      { prefix: '/registry/leases/', reads: wave(300, 340, 5), writes: wave(290, 320, 5) },
      { prefix: '/registry/events/', reads: burst(18, 27, 700), writes: burst(17, 26, 2600) },
      { prefix: '/registry/deployments/', reads: wave(60, 280, 12), writes: burst(31, 37, 24) },
      { prefix: 'config/checkout/', reads: wave(150, 900, 20), writes: burst(40, 42, 2) },
      { prefix: 'config/search/', reads: wave(30, 220, 26), writes: burst(9, 10, 1) },
      { prefix: 'services/cart/', reads: wave(80, 120, 2), writes: wave(4, 6, 2) },
      { prefix: 'services/payment/', reads: wave(60, 130, 9), writes: wave(4, 6, 9) },
      { prefix: 'locks/nightly-report/', reads: burst(0, 3, 9), writes: burst(0, 3, 4) },
    ] }),
    '/v1/backup/status': (data) => {
      const from = { revision: 5, time_ms: data.latest_restorable_ms - 14 * 86_400_000 };
      return { ...data, target: 's3://backups/shop', windows: [{ from, to: data.windows.at(-1).to }],
        last_test_restore: { node_id: 2, finished_ms: Date.now() - 9 * 3_600_000, restored: from, keys: 48_210, bytes: 9_437_184, error: null } };
    },
  };
  window.fetch = async (url, options) => {
    const response = await fetch(url, options);
    const change = mocks[new URL(url, location).pathname];
    return change && response.ok ? new Response(JSON.stringify(change(await response.json())), response) : response;
  };
}

const cluster = await Cluster.start('pictures', {
  clusterName: CLUSTER_NAME, flags: ['--archive-url', join(WORK, 'archive'), '--archive-interval', '1s', '--console', 'full'],
});
await fill(cluster, 1_100);
await enableAuth(cluster);
const [name, password] = LOGIN;
const { data: { token } } = await cluster.requestOk('POST', '/v3/auth/authenticate', { name, password });
const login = { Authorization: `Bearer ${token}` };

const SESSIONS = ['anna', 'ben', 'chloe', 'david', 'emma', 'finn'];

const dir = join(WORK, 'png');
mkdirSync(dir);

async function capture(page, screen) {
  for (const scheme of ['light', 'dark']) {
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: scheme }]);
    await page.screenshot({ path: join(dir, `${screen}-${scheme}.png`) });
  }
}

const asRoot = `sessionStorage.setItem('user', 'root'); sessionStorage.setItem('token', ${JSON.stringify(token)});`;
await withPage(cluster, '#/keys', async (page) => {
  for (const screen of SCREEN_NAMES) {
    const [hash, ...texts] = SCREENS[screen];
    await go(page, hash);
    if (screen === 'live') {
      await waitForText(page, 'Live from node');
      for (const one of SESSIONS) await cluster.requestOk('PUT', `/v1/kv/sessions/${one}`, JSON.stringify({ user: one, cart: one.length }), login);
      await cluster.requestOk('PUT', '/v1/kv/config/search/staging.yaml', 'release: 1.19.0-rc.2\nshards: 2\n', login);
      await cluster.requestOk('DELETE', '/v1/kv/sessions/ben', undefined, login);
      await cluster.requestOk('PUT', '/v1/kv/sessions/last-cleanup', '2026-02-12T04:00:05Z', login);
    }
    // The charts are below the node table.
    await page.setViewport({ width: 1280, height: screen === 'cluster' ? 1160 : 800 });
    await waitForText(page, ...texts);
    if (screen === 'keys') {
      // Expand the tree from its root down to a key, as a user would.
      await go(page, '#/keys/');
      await page.locator('[type=search]').click({ count: 3 });
      await page.keyboard.press('Backspace');
      for (const row of ['config/', 'checkout/', 'production.yaml']) await page.locator(`[role=treeitem][title="${row}"]`).click();
      await waitForText(page, 'acme-pay');
    }
    if (screen === 'backups') {
      const { x, y, width, height } = await (await page.$('.plot')).boundingBox();
      await page.mouse.click(x + 0.73 * width, y + height / 2);
      await page.locator('.split input:not([type])').fill('config/checkout/');
    }
    if (screen === 'users') {
      await page.locator('input[name=user]').fill('anna');
      await page.select('select[name=permType]', 'WRITE');
      await page.locator('input[name=start]').fill('config/checkout/production.yaml');
      await page.locator('.split form button.main').click();
      await waitForText(page, 'Yes, anna may');
    }
    await page.evaluate(() => document.activeElement.blur());
    await capture(page, screen);
    if (screen === 'load') {
      await page.$eval('section.panel', (node) => node.scrollIntoView());
      await capture(page, 'slow');
    }
  }
  await go(page, '#/keys');
  await press(page, 'Show sizes');
  await waitForText(page, 'Disk of node');
  await capture(page, 'usage');
  await cluster.requestOk('POST', '/v1/txn', { then: [{ delete: { prefix: '/registry/pods/' } }] }, login);
  await cluster.requestOk('PUT', '/v1/kv//registry/pods/search/index-1', '{}', login);
  await go(page, '#/history');
  await allowWriting(page);
  await press(page, 'Review and undo', 'link');
  await waitForText(page, 'Undo 4 changes');
  await capture(page, 'undo');
}, { before: `${asRoot}(${mockHistory})()` });
await closeBrowser();
await cluster.stop();
