// Pages of the console in a real browser, as somebody at a screen uses them.
//
// CONSOLE_BROWSER is the program. The packages are found in the folder from which node is started. With CONSOLE_FILES=1
// the page gets the files of `console/` as they lie in the repository, and not those in the binary.

import assert from 'node:assert/strict';
import { appendFileSync, existsSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { extname, join } from 'node:path';
import { fileURLToPath } from 'node:url';

import { WORK, until } from './cluster.mjs';

const require = createRequire(join(process.cwd(), 'package.json'));
const puppeteer = require('puppeteer-core');
const AXE = readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');

const FILES = fileURLToPath(new URL('../../console/', import.meta.url));
const TYPES = { '.html': 'text/html; charset=utf-8', '.js': 'text/javascript', '.css': 'text/css', '.svg': 'image/svg+xml' };

// PLACES are the screens.
export const PLACES = ['cluster', 'keys', 'history', 'live', 'leases', 'users', 'backups', 'load'];
export const PHONE = { width: 390, height: 844, isMobile: true, hasTouch: true };

let browser = null;
const launch = () => puppeteer.launch({
  executablePath: process.env.CONSOLE_BROWSER,
  // Chromium has no sandbox for root. Its own calls home are of no use here.
  args: [...(process.getuid() === 0 ? ['--no-sandbox'] : []), '--disable-background-networking', '--disable-component-update',
    '--no-first-run', '--force-color-profile=srgb', '--font-render-hinting=none', '--hide-scrollbars',
    // Chromium does not know where a page is from whose files came by `serveFiles`, and would not let it call loopback.
    ...(process.env.CONSOLE_FILES ? ['--disable-features=LocalNetworkAccessChecks'] : [])],
});

export async function closeBrowser() {
  await (await browser)?.close();
  browser = null;
}

// serveFiles has the page get the repository's files, with the headers that the node gives its own.
async function serveFiles(page) {
  const devtools = await page.createCDPSession();
  devtools.on('Fetch.requestPaused', async ({ requestId, request, responseHeaders = [] }) => {
    const file = join(FILES, new URL(request.url).pathname.slice('/console/'.length) || 'index.html');
    const own = ['content-length', 'content-type'];
    const answer = responseHeaders.length === 0 || !existsSync(file) ? ['Fetch.continueRequest', { requestId }] : ['Fetch.fulfillRequest', {
      requestId, responseCode: 200, body: readFileSync(file).toString('base64'),
      responseHeaders: [...responseHeaders.filter(({ name }) => !own.includes(name.toLowerCase())),
        { name: 'Content-Type', value: TYPES[extname(file)] }],
    }];
    // The page may be gone by now.
    await devtools.send(...answer).catch(() => {});
  });
  await devtools.send('Fetch.enable', { patterns: [{ urlPattern: '*/console/*', requestStage: 'Response' }] });
}

// dropOldToasts runs in the page, and takes the toasts away at each click and key. A toast stays for seconds, and its
// "Saved" would else pass for the answer to the next step.
function dropOldToasts() {
  const drop = () => document.querySelectorAll('.toasts > *').forEach((toast) => toast.remove());
  for (const input of ['click', 'keydown']) window.addEventListener(input, drop, { capture: true });
}

// delayCalls runs in the page, and holds each of its calls back for up to that many milliseconds. A test that does not
// wait for what it then asserts fails by it, as it would on a busy machine.
function delayCalls(most) {
  const send = window.fetch;
  window.fetch = (...call) => new Promise((resolve) => setTimeout(resolve, Math.random() * most)).then(() => send(...call));
}

// visit opens the console of a node at a place, `#/keys/a`, in a browser that has never seen it, and has `act` use it. It
// fails on all that the browser complains of, but for what `expects` matches. `before` is run in the page before its own
// scripts.
export async function visit(cluster, place, act, {
  node = 1, language = 'en-US', scheme = 'light', viewport = { width: 1280, height: 800 }, expects = /^$/, before,
} = {}) {
  browser ??= launch();
  const context = await (await browser).createBrowserContext();
  const page = await context.newPage();
  const complaints = [];
  const complain = (words) => expects.test(words) || complaints.push(words);
  page.on('console', (message) => ['error', 'warn', 'assert'].includes(message.type())
    && complain(`${message.text()} ${message.location().url ?? ''}`));
  page.on('pageerror', (error) => complain(`${error.stack ?? error}`));
  page.on('dialog', (dialog) => {
    complain(`a dialog of a script: ${dialog.message()}`);
    dialog.dismiss();
  });
  try {
    const devtools = await page.createCDPSession();
    await devtools.send('Emulation.setUserAgentOverride', { userAgent: await (await browser).userAgent(), acceptLanguage: language });
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: scheme }]);
    await page.setViewport(viewport);
    if (process.env.CONSOLE_FILES) await serveFiles(page);
    await page.evaluateOnNewDocument(dropOldToasts);
    if (process.env.CONSOLE_DELAY_MS) await page.evaluateOnNewDocument(delayCalls, Number(process.env.CONSOLE_DELAY_MS));
    if (before) await page.evaluateOnNewDocument(before);
    await page.goto(`${cluster.origin(node)}/console/${place}`);
    await act(page);
    assert.deepEqual(complaints, [], 'the browser complains of nothing');
  } catch (error) {
    // The page tells more than any message.
    await page.screenshot({ path: join(WORK, `failure-${Date.now()}.png`) }).catch(() => {});
    error.message += `\n---- complaints\n${complaints.join('\n')}\n---- the page\n${await textOf(page).catch(() => 'is gone')}`;
    throw error;
  } finally {
    await context.close();
  }
}

// textOf is all that can be read in the page, or in a part of it.
export const textOf = (page, part = 'body') => page.$eval(part, (node) => node.innerText);

// sees waits until all these words, or what matches, can be read, and misses until none of them can.
export const sees = (page, ...words) => until(`the page shows ${words.join(', ')}`, async () => {
  const text = await textOf(page);
  return words.every((one) => (one instanceof RegExp ? one.test(text) : text.includes(one)));
});
export const misses = (page, ...words) => until(`the page no longer shows ${words.join(', ')}`, async () => {
  const text = await textOf(page);
  return words.every((one) => !text.includes(one));
});

// control finds one by what a screen reader says, such as `control(page, 'button', 'Save')`.
export const control = (page, role, name) => page.locator(`::-p-aria([name=${JSON.stringify(name)}][role="${role}"])`);
export const press = (page, name, role = 'button') => control(page, role, name).click();
export const fill = (page, selector, value) => page.locator(selector).fill(value);

// go leads to a place by its address, as a link does.
export const go = (page, place) => page.evaluate((hash) => location.assign(hash), place);

// allowWriting switches changes on, as people have to first.
export async function allowWriting(page) {
  await press(page, 'Writing is off');
  await sees(page, 'Writing is on');
}

export async function logIn(page, name, password) {
  await sees(page, 'User name');
  await fill(page, 'input[name=name]', name);
  await fill(page, 'input[name=password]', password);
  await page.locator('dialog button.main').click();
}

// isReady waits until the page has all that it needs without its node.
export const isReady = (page) => until('the page knows the other nodes and has all screens', () => page.evaluate(async (places) => {
  const { session } = await import('/console/api.js');
  const loaded = performance.getEntriesByType('resource').filter(({ responseEnd }) => responseEnd).map(({ name }) => name);
  return session.roams && places.every((place) => loaded.some((name) => name.endsWith(`/screens/${place}.js`)));
}, PLACES));

// faults has axe look at the page as it is, and gives a line for each element that is wrong.
export async function faults(page) {
  // The page's rules let nobody load a script, so it is evaluated.
  await page.evaluate(`${AXE};undefined`);
  const { violations } = await page.evaluate(() => axe.run(document, { resultTypes: ['violations'] }));
  return violations.flatMap(({ id, help, nodes }) =>
    nodes.map(({ html, any }) => `${id}: ${help}: ${html.slice(0, 200)} ${any[0]?.message ?? ''}`));
}

// figure notes something that was measured, which no test judges.
export const figure = (name, value) => appendFileSync(join(WORK, 'figures'), `${name}: ${value}\n`);
