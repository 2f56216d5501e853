// Runs the cases of `tests/undo_cases.json` in the console.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, test } from 'node:test';

import { allowWriting, closeBrowser, press, pressUndo, textOf, waitForText, withPage } from './browser.mjs';
import { Cluster } from './cluster.mjs';

const { cases } = JSON.parse(readFileSync(new URL('../undo_cases.json', import.meta.url), 'utf8'));
const cluster = await Cluster.start('undo-cases', { size: 1, flags: ['--console', 'full'] });

after(closeBrowser);
after(() => cluster.stop());

// The form's checkbox for each option of the CLI.
const CHECKBOXES = { '--delete-created': 'exact', '--include-leased': 'leased', '--include-expired': 'unleased' };
// The browser logs these for an expired lease.
const expectedErrors = /status of 404.*(leases|txn)/;

const revision = async () => (await cluster.requestOk('GET', '/v1/status')).data.revision;
const remove = (keys) => cluster.requestOk('POST', '/v1/txn', { then: [{ delete: keys }] });

// Runs the steps, and returns the revision after them.
async function runSteps(steps, lease) {
  for (const step of steps) {
    const [verb, key, value, isLeased] = step.split(' ');
    if (verb === 'put') await cluster.put(key, value, isLeased ? `?lease=${lease}` : '');
    else if (verb === 'del') await remove({ key });
    else await cluster.requestOk('DELETE', `/v1/leases/${lease}`);
  }
  return revision();
}

async function allKeys() {
  const { items } = (await cluster.requestOk('GET', '/v1/kv')).data;
  return items.map(({ key, value, lease }) => `${key} ${value}${lease ? ' lease' : ''}`);
}

// Opens a comparison, and undoes it if the page offers to. `whileConfirming` runs between the preview and the writes.
function undo(from, to, options, { prefix = 'k/', whileConfirming = () => {} }) {
  const checkboxes = options.map((option) => `&${CHECKBOXES[option]}`).join('');
  return withPage(cluster, `#/history?prefix=${prefix}&from=${from}&to=${to}${checkboxes}`, async (page) => {
    await allowWriting(page);
    await waitForText(page, `From revision ${from} `);
    const [label] = /Undo \d+ changes?/.exec(await textOf(page)) ?? [];
    if (!label) return;

    await pressUndo(page, label);
    await whileConfirming();
    await press(page, 'Undo');
    await waitForText(page, /\d+ changes? (was|were) undone/);
  }, { expectedErrors });
}

for (const { name, prefix, options, expected, revisions, ...steps } of cases) {
  test(name, async () => {
    await remove({ prefix: '' });
    const lease = await cluster.lease(300);
    const from = await runSteps(steps.before, lease);
    const to = await runSteps(steps.mistake, lease);
    const start = await runSteps(steps.after, lease);

    await undo(from, to, options, { prefix });

    assert.deepEqual(await allKeys(), expected);
    assert.equal(await revision(), start + revisions);
  });
}

test('key whose lease expires after the preview is restored only on request', async () => {
  for (const [option, expected] of [['--include-leased', []], ['--include-expired', ['k/a old']]]) {
    await remove({ prefix: '' });
    const lease = await cluster.lease(300);
    const from = await runSteps(['put k/a old lease'], lease);
    const to = await runSteps(['del k/a'], lease);

    await undo(from, to, [option], { whileConfirming: () => runSteps(['revoke'], lease) });

    assert.deepEqual(await allKeys(), expected, option);
  }
});
