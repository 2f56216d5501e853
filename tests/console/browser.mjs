// Puppeteer helpers that drive the console as a user would.
//
// CONSOLE_BROWSER is the browser binary. Packages are resolved from the working directory. With CONSOLE_FILES=1,
// `console/` is served from the repository instead of from the binary. CONSOLE_FILES can also be the URL of another
// node's console, such as one of another release. CONSOLE_PROFILE is a browser profile to use instead of an empty one.

import assert from 'node:assert/strict';
import { appendFileSync, existsSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { extname, join } from 'node:path';
import { fileURLToPath } from 'node:url';

import { WORK, waitFor } from './cluster.mjs';

const require = createRequire(join(process.cwd(), 'package.json'));
const puppeteer = require('puppeteer-core');
const AXE = readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');

const FILES = fileURLToPath(new URL('../../console/', import.meta.url));
const TYPES = { '.html': 'text/html; charset=utf-8', '.js': 'text/javascript', '.css': 'text/css', '.svg': 'image/svg+xml' };

export const SCREEN_NAMES = ['cluster', 'keys', 'history', 'live', 'leases', 'users', 'backups', 'load'];
export const PHONE = { width: 390, height: 844, isMobile: true, hasTouch: true };

let browser = null;
const launch = () => puppeteer.launch({
  executablePath: process.env.CONSOLE_BROWSER,
  userDataDir: process.env.CONSOLE_PROFILE,
  // Chromium's sandbox does not work as root, and the tests need no background networking.
  args: [...(process.getuid() === 0 ? ['--no-sandbox'] : []), '--disable-background-networking', '--disable-component-update',
    '--no-first-run', '--force-color-profile=srgb', '--font-render-hinting=none', '--hide-scrollbars',
    // A page fulfilled by `serveFiles` has no known address space, so Chromium would block its loopback requests.
    ...(process.env.CONSOLE_FILES ? ['--disable-features=LocalNetworkAccessChecks'] : [])],
});

export async function closeBrowser() {
  await (await browser)?.close();
  browser = null;
}

// The response header that marks a file from CONSOLE_FILES, and has that variable's value.
export const SOURCE_HEADER = 'X-Console-Files';

// Returns a file from CONSOLE_FILES, or null if it has no such file.
async function readFile(name) {
  const source = process.env.CONSOLE_FILES;
  if (!source.startsWith('http')) return existsSync(join(FILES, name)) ? readFileSync(join(FILES, name)) : null;
  const response = await fetch(source + name);
  return response.ok ? Buffer.from(await response.arrayBuffer()) : null;
}

// Serves the files from CONSOLE_FILES, with the node's response headers.
export async function serveFiles(page) {
  const devtools = await page.createCDPSession();
  devtools.on('Fetch.requestPaused', async ({ requestId, request, responseHeaders = [] }) => {
    const file = new URL(request.url).pathname.split('/console/')[1] || 'index.html';
    const content = await readFile(file);
    const replaced = ['content-length', 'content-type'];
    const command = responseHeaders.length === 0 || !content ? ['Fetch.continueRequest', { requestId }] : ['Fetch.fulfillRequest', {
      requestId, responseCode: 200, body: content.toString('base64'),
      responseHeaders: [...responseHeaders.filter(({ name }) => !replaced.includes(name.toLowerCase())),
        { name: 'Content-Type', value: TYPES[extname(file)] }, { name: SOURCE_HEADER, value: process.env.CONSOLE_FILES }],
    }];
    // The page may have closed.
    await devtools.send(...command).catch(() => {});
  });
  await devtools.send('Fetch.enable', { patterns: [{ urlPattern: '*/console/*', requestStage: 'Response' }] });
}

// Runs in the page. Removes toasts on each click and keypress, so that an old "Saved" cannot satisfy the next step.
function dropOldToasts() {
  const drop = () => document.querySelectorAll('.toasts > *').forEach((toast) => toast.remove());
  for (const input of ['click', 'keydown']) window.addEventListener(input, drop, { capture: true });
}

// Runs in the page. Delays each request by up to `maxMs`, which exposes tests that assert without waiting, as a busy
// machine would.
function delayRequests(maxMs) {
  const send = window.fetch;
  window.fetch = (...args) => new Promise((resolve) => setTimeout(resolve, Math.random() * maxMs)).then(() => send(...args));
}

// Opens a node's console at `hash`, such as `#/keys/a`, in a fresh browser context, and runs `action`. Fails on any
// browser error or warning that does not match `expectedErrors`. `before` runs in the page before its own scripts.
export async function withPage(cluster, hash, action, {
  node = 1, language = 'en-US', scheme = 'light', viewport = { width: 1280, height: 800 }, expectedErrors = /^$/, before,
} = {}) {
  browser ??= launch();
  const context = await (await browser).createBrowserContext();
  const page = await context.newPage();
  const errors = [];
  const report = (message) => expectedErrors.test(message) || errors.push(message);
  page.on('console', (message) => ['error', 'warn', 'assert'].includes(message.type())
    && report(`${message.text()} ${message.location().url ?? ''}`));
  page.on('pageerror', (error) => report(`${error.stack ?? error}`));
  page.on('dialog', (dialog) => {
    report(`unexpected JavaScript dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  try {
    const devtools = await page.createCDPSession();
    await devtools.send('Emulation.setUserAgentOverride', { userAgent: await (await browser).userAgent(), acceptLanguage: language });
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: scheme }]);
    await page.setViewport(viewport);
    if (process.env.CONSOLE_FILES) await serveFiles(page);
    await page.evaluateOnNewDocument(dropOldToasts);
    if (process.env.CONSOLE_DELAY_MS) await page.evaluateOnNewDocument(delayRequests, Number(process.env.CONSOLE_DELAY_MS));
    if (before) await page.evaluateOnNewDocument(before);
    await page.goto(`${cluster.origin(node)}/console/${hash}`);
    await action(page);
    assert.deepEqual(errors, [], 'unexpected browser errors');
  } catch (error) {
    // Capture the page for debugging.
    await page.screenshot({ path: join(WORK, `failure-${Date.now()}.png`) }).catch(() => {});
    error.message += `\n---- browser errors\n${errors.join('\n')}\n---- page text\n${await textOf(page).catch(() => '(page closed)')}`;
    throw error;
  } finally {
    await context.close();
  }
}

// Returns the visible text of the page, or of one element.
export const textOf = (page, selector = 'body') => page.$eval(selector, (node) => node.innerText);

// Waits until the page shows all of these strings or patterns.
export const waitForText = (page, ...texts) => waitFor(`the page shows ${texts.join(', ')}`, async () => {
  const text = await textOf(page);
  return texts.every((one) => (one instanceof RegExp ? one.test(text) : text.includes(one)));
});
export const waitForNoText = (page, ...texts) => waitFor(`the page no longer shows ${texts.join(', ')}`, async () => {
  const text = await textOf(page);
  return texts.every((one) => !text.includes(one));
});

// Locates a control by its accessible role and name: `control(page, 'button', 'Save')`.
export const control = (page, role, name) => page.locator(`::-p-aria([name=${JSON.stringify(name)}][role="${role}"])`);
export const press = (page, name, role = 'button') => control(page, role, name).click();
// Presses the undo button, whose label starts with `start` and goes on to name the prefix, revision and options.
export const pressUndo = (page, start) => page.locator(`button.undo::-p-text(${JSON.stringify(`${start} `)})`).click();
export const fill = (page, selector, value) => page.locator(selector).fill(value);

// Navigates to a URL fragment.
export const go = (page, target) => page.evaluate((hash) => location.assign(hash), target);

// Enables writes, as a user must before making changes.
export async function allowWriting(page) {
  await press(page, 'Enable editing');
  await waitForText(page, 'Disable editing');
}

export async function logIn(page, name, password) {
  await waitForText(page, 'Username');
  await fill(page, 'input[name=name]', name);
  await fill(page, 'input[name=password]', password);
  await page.locator('dialog button.main').click();
}

// Waits until the page can work without its own node.
export const waitForPreload = (page) => waitFor('the page has discovered the other nodes and loaded all screens', () => page.evaluate(async (screens) => {
  const { session } = await import('/console/api.js');
  const loaded = performance.getEntriesByType('resource').filter(({ responseEnd }) => responseEnd).map(({ name }) => name);
  return session.canFailOver && screens.every((screen) => loaded.some((name) => name.endsWith(`/screens/${screen}.js`)));
}, SCREEN_NAMES));

// Runs axe on the page, and returns one line per offending element.
export async function a11yViolations(page) {
  // The page's CSP forbids loading the script, so evaluate it.
  await page.evaluate(`${AXE};undefined`);
  const { violations } = await page.evaluate(() => axe.run(document, { resultTypes: ['violations'] }));
  return violations.flatMap(({ id, help, nodes }) =>
    nodes.map(({ html, any }) => `${id}: ${help}: ${html.slice(0, 200)} ${any[0]?.message ?? ''}`));
}

// Records an informational measurement, which no test asserts on.
export const recordMetric = (name, value) => appendFileSync(join(WORK, 'metrics'), `${name}: ${value}\n`);
