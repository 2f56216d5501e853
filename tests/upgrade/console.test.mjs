// One release's console with the nodes of another, on the running cluster of packaging/upgrade.sh.
//
// UPGRADE_ENDPOINT is the node to open, and UPGRADE_LOGIN is root's NAME:PASSWORD. CONSOLE_FILES is the URL of the
// other release's console. The keys are those of the CLI checks in tools.sh.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';

import { SOURCE_HEADER, closeBrowser, go, logIn, textOf, waitForText, withPage } from '../console/browser.mjs';
import { waitFor } from '../console/cluster.mjs';

const { CONSOLE_FILES, UPGRADE_ENDPOINT, UPGRADE_LOGIN } = process.env;
const cluster = { origin: () => `http://${UPGRADE_ENDPOINT}` };

after(closeBrowser);

// The browser logs the requests that are rejected before the login, and those for a listing that 0.1.0 lacks.
const expectedErrors = /status of 401|status of 404.*lease-details/;

// A node of 0.1.0 gives no verdict, which only a later console expects.
const lacksVerdict = async () => (await (await fetch(`${cluster.origin()}/version`)).json()).version === '0.1.0';

async function showsAllMembers(page) {
  const { version } = await (await fetch(`${cluster.origin()}/version`)).json();
  await waitForText(page, (await lacksVerdict()) ? 'gives no verdict' : 'The cluster is healthy', '1 can fail without an outage.');
  await waitFor(`three members run ${version}`, async () => {
    const rows = await page.$$eval('tbody tr', (all) => all.map(({ innerText }) => innerText));
    return rows.filter((row) => /leader|follower/.test(row) && row.includes(version)).length === 3;
  });
}

async function listsAndOpensKey(page) {
  await go(page, '#/keys');
  // The tree opens its only directory, app/, by itself.
  for (const name of ['config-1/', 'color']) await page.locator(`[title="${name}"]`).click();
  await waitFor('the value is shown', async () => (await textOf(page, '.value').catch(() => null)) === 'green');
}

test('console of one release shows the cluster of the other', () => withPage(cluster, '#/cluster', async (page) => {
  const source = await page.evaluate(async (name) => (await fetch('app.js')).headers.get(name), SOURCE_HEADER);
  assert.equal(source, CONSOLE_FILES);

  await logIn(page, ...UPGRADE_LOGIN.split(':'));
  await waitForText(page, 'Log out root');
  await showsAllMembers(page);
  await listsAndOpensKey(page);

  await go(page, '#/history/app/config-1/color');
  await waitForText(page, 'blue', 'green');
  await go(page, '#/leases');
  await waitForText(page, 'Locks and elections', 'app/lock');
  await go(page, '#/users');
  await waitForText(page, 'Authentication is enabled.', 'read and write keys with the prefix app/');
  await go(page, '#/backups');
  await waitForText(page, (await lacksVerdict()) ? 'The state of the backup is unknown' : /The last .* can be restored/, 'kvorum restore --from');
  await go(page, '#/live');
  await waitForText(page, 'Live from node');
  await go(page, '#/load');
  await waitForText(page, 'from 3 of 3 nodes');
}, { expectedErrors }));
