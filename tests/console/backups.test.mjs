// The Backups screen shows what can be restored, and its commands work as shown.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, readdirSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { closeBrowser, textOf, waitForText, withPage } from './browser.mjs';
import { BINARY, Cluster, WORK, waitFor } from './cluster.mjs';

after(closeBrowser);

// Runs `action` with a cluster that has an archive.
async function withArchive(name, { size = 1, flags = [] }, action) {
  const archive = join(WORK, `${name} archive`);
  const cluster = await Cluster.start(name, { size, flags: ['--archive-url', archive, '--archive-interval', '1s', ...flags] });
  try {
    await action(cluster, archive);
  } finally {
    await cluster.stop();
  }
}

const statusOf = async (cluster) => (await cluster.requestOk('GET', '/v1/backup/status')).data;

// Writes a key, and waits until the archive has it.
async function archived(cluster, key) {
  const { data: { revision } } = await cluster.put(key, 'x');
  await waitFor(`${key} is archived`, async () => (await statusOf(cluster)).windows.at(-1)?.to.revision >= revision);
}

const commandOf = async (page, start) => {
  await waitForText(page, start);
  const commands = await page.$$eval('.code pre', (all) => all.map(({ textContent }) => textContent));
  return commands.find((command) => command.startsWith(start));
};

// Runs a command with a new directory in place of `path`, and returns its output.
function run(command, path) {
  const script = command.replace(` ${path}`, ` ${mkdtempSync(join(WORK, 'output-'))}`).replace(/^kvorum/, '"$0" 2>&1');
  return execFileSync('sh', ['-c', script, BINARY], { encoding: 'utf8' });
}

// Returns a script that makes the page see this status of the archive, which on the node does not last.
const fixedStatus = (status) => `{
  const send = fetch;
  window.fetch = async (url, options) => (url.includes('/backup/status') ? Response.json(${JSON.stringify(status)}) : send(url, options));
}`;

const restore = (command) => run(command, '/var/lib/kvorum');

test('command restores the latest state, unless a time is chosen', () => withArchive('latest', {}, async (cluster) => {
  await archived(cluster, 'a');
  await archived(cluster, 'b');
  await withPage(cluster, '#/backups', async (page) => {
    const latest = await commandOf(page, 'kvorum restore');
    assert.match(restore(latest), /, 2 keys/);

    // The time on the screen has whole seconds, and still includes the last write.
    await page.$eval('[type=datetime-local]', (input) => input.dispatchEvent(new Event('change')));
    const chosen = await commandOf(page, 'kvorum restore');
    await archived(cluster, 'c');
    assert.match(restore(chosen), /, 2 keys/);
    assert.match(restore(latest), /, 3 keys/);
  });
}));

test('hole in the archive is reported, and is not taken for idle time', () => withArchive('hole', {}, async (cluster, archive) => {
  const segments = () => readdirSync(archive, { recursive: true }).filter((path) => /\/log\/[^.]/.test(path));
  await archived(cluster, 'a');
  const kept = segments();
  await archived(cluster, 'b');
  const lost = segments().filter((path) => !kept.includes(path));
  await archived(cluster, 'c');

  for (const path of lost) rmSync(join(archive, path));
  const damaged = await waitFor('the hole is found', async () => {
    const status = await statusOf(cluster);
    return status.health === 'failing' && status;
  });
  await withPage(cluster, '#/backups', async (page) => {
    await waitForText(page, 'The backup needs attention', 'The archive is damaged');
    assert.doesNotMatch(await textOf(page), /no writes since| 0 sec behind/);
    assert.match(restore(await commandOf(page, 'kvorum restore')), /, 1 key/);
  }, { before: fixedStatus(damaged) });
}));

test('write that the listing lacks is not taken for idle time', () => withArchive('behind', {}, async (cluster) => {
  await archived(cluster, 'a');
  const listed = await statusOf(cluster);
  await cluster.put('b', 'x');
  const last = Math.max(Date.now(), listed.windows.at(-1).to.time_ms + 1_000);
  await waitFor('that time has passed', () => Date.now() > last);

  await withPage(cluster, '#/backups', async (page) => {
    await waitForText(page, 'kvorum restore');
    await page.$eval('[type=datetime-local]', (input) => {
      input.value = '2999-01-01T00:00:00';
      input.dispatchEvent(new Event('change'));
    });
    assert.doesNotMatch(await textOf(page), /no writes since/);
  }, { before: fixedStatus({ ...listed, latest_restorable_ms: last }) });
}));

test('command has the key of an encrypted archive', async () => {
  const keyFile = join(WORK, "archive's key");
  writeFileSync(keyFile, 'ab'.repeat(32), { mode: 0o600 });
  await withArchive('encrypted', { flags: ['--archive-key-file', keyFile] }, async (cluster) => {
    await archived(cluster, 'a');
    await withPage(cluster, '#/backups', async (page) => {
      assert.match(restore(await commandOf(page, 'kvorum restore')), /, 1 key/);
    });
  });
});

test('advised backup works without a quorum', () => withArchive('alone', { size: 2 }, async (cluster) => {
  await archived(cluster, 'a');
  await cluster.kill(2);
  await withPage(cluster, '#/backups', async (page) => {
    await waitForText(page, 'cannot reach one');
    const command = await commandOf(page, 'kvorum backup create');
    assert.match(command, /--consistency local/);
    run(command, '/backup');
  }, { expectedErrors: /net::ERR_|status of 50[34]/ });
}));
