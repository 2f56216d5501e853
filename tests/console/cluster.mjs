// Test clusters of real nodes on loopback, for the console's tests and screenshots.
//
// CONSOLE_BINARY is the kvorum binary, and CONSOLE_WORK a directory for data and logs. Node ports start at
// CONSOLE_BASE_PORT + 1. All clusters use the same ports, so only one can run at a time.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { mkdirSync, openSync, readFileSync, writeFileSync } from 'node:fs';
import { request } from 'node:https';
import { join } from 'node:path';
import { buffer } from 'node:stream/consumers';

export const { CONSOLE_BINARY: BINARY, CONSOLE_WORK: WORK } = process.env;
const BASE_PORT = Number(process.env.CONSOLE_BASE_PORT);

// How long `waitFor` waits, in milliseconds.
const TIMEOUT = 60_000;

// Exit normally on a signal, so that the exit handler kills the nodes.
for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => process.exit(1));

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Polls `condition`, and returns its first truthy value. `diagnose` adds details to the timeout error.
export async function waitFor(description, condition, diagnose = () => '') {
  for (const end = Date.now() + TIMEOUT; ;) {
    const found = await condition();
    if (found) return found;
    if (Date.now() > end) throw new Error(`timed out after ${TIMEOUT / 1000} s waiting until: ${description}\n${await diagnose()}`);
    await sleep(50);
  }
}

// Encodes a key for a URL path.
export const encode = (key) => encodeURIComponent(key).replaceAll('%2F', '/');

export class Cluster {
  #name;
  #size;
  #flags;
  #secret;
  #running = new Map();

  // Starts a cluster and waits until it is ready. `isSecure` adds TLS, a cluster secret and separate peer ports.
  // `clusterName` names the cluster, and its nodes `kv1`, `kv2` and so on.
  static async start(name, { size = 3, flags = [], isSecure = false, clusterName } = {}) {
    const cluster = new Cluster();
    Object.assign(cluster, { dir: join(WORK, name), clusterName });
    [cluster.#name, cluster.#size, cluster.#flags] = [name, size, flags];
    mkdirSync(cluster.dir);
    if (isSecure) cluster.#secure();
    process.on('exit', () => cluster.#running.forEach((node) => node.kill('SIGKILL')));
    for (const id of cluster.ids) cluster.#serve(id);
    await cluster.#waitForOk(cluster.ids, '/health');
    const members = cluster.ids.map((id) => [id, cluster.addr(isSecure ? size + id : id)]);
    assert.equal((await cluster.request('POST', '/init', members)).status, 200);
    await cluster.#waitForOk(cluster.ids, '/ready');
    return cluster;
  }

  get ids() {
    return Array.from({ length: this.#size }, (_, at) => at + 1);
  }

  addr(id) {
    return `127.0.0.1:${BASE_PORT + id}`;
  }

  origin(id) {
    return `${this.caFile ? 'https' : 'http'}://${this.addr(id)}`;
  }

  #secure() {
    execFileSync(BINARY, ['cert', '--out', this.dir, ...this.ids.flatMap((id) => ['--node', `kv${id}=127.0.0.1`])], { stdio: 'pipe' });
    [this.caFile, this.#secret] = [join(this.dir, 'ca.crt'), randomUUID()];
    writeFileSync(join(this.dir, 'secret'), this.#secret, { mode: 0o600 });
  }

  // Node's built-in fetch does not accept a custom CA.
  async #fetch(id, path, { method, headers, body } = {}) {
    if (!this.caFile) return fetch(this.origin(id) + path, { method, headers, body });
    const options = { method, headers: { Authorization: `Bearer ${this.#secret}`, ...headers }, ca: readFileSync(this.caFile), agent: false };
    for (const [option, file] of [['cert', 'client.crt'], ['key', 'client.key']]) options[option] = readFileSync(join(this.dir, file));
    const [response] = await once(request(this.origin(id) + path, options).end(body), 'response');
    return new Response(await buffer(response), { status: response.statusCode, headers: response.headers });
  }

  // The value for `--endpoints`.
  get endpoints() {
    return this.ids.map((id) => this.addr(id)).join(',');
  }

  #serve(id, flags = this.#flags) {
    const log = openSync(join(this.dir, `${id}.log`), 'a');
    const args = ['serve', '--id', id, '--data-dir', join(this.dir, `${id}`), '--http-addr', this.addr(id), ...flags];
    if (this.clusterName) args.push('--cluster-name', this.clusterName, '--name', `kv${id}`);
    if (this.caFile) {
      args.push('--peer-addr', this.addr(this.#size + id), '--cluster-secret-file', join(this.dir, 'secret'),
        '--cert-file', join(this.dir, `kv${id}.crt`), '--key-file', join(this.dir, `kv${id}.key`));
    }
    const node = spawn(BINARY, args, { stdio: ['ignore', log, log] });
    // Nodes must not keep the test process alive.
    node.unref();
    this.#running.set(id, node);
  }

  #waitForOk(ids, path) {
    const isOk = async (id) => (await this.#fetch(id, path).catch(() => ({}))).ok;
    return waitFor(`nodes ${ids} of ${this.#name} respond to ${path}`, async () => (await Promise.all(ids.map(isOk))).every(Boolean),
      () => ids.map((id) => readFileSync(join(this.dir, `${id}.log`), 'utf8').slice(-2_000)).join('\n'));
  }

  // Kills a node, keeping its data.
  async kill(id) {
    const node = this.#running.get(id);
    this.#running.delete(id);
    const exited = once(node, 'exit');
    node.ref();
    node.kill('SIGKILL');
    await exited;
  }

  // Sends a signal to a node, such as SIGSTOP.
  signal(id, name) {
    this.#running.get(id).kill(name);
  }

  // Restarts a killed node, optionally with different flags.
  async restart(id, flags) {
    this.#serve(id, flags);
    await this.#waitForOk([id], '/ready');
  }

  async stop() {
    await Promise.all([...this.#running.keys()].map((id) => this.kill(id)));
  }

  // Sends a request to a running node, and returns `{ status, headers, text, data }`. An object body is sent as JSON.
  async request(method, path, body, headers = {}) {
    const [id] = this.#running.keys();
    const plain = typeof body === 'string' || body instanceof Uint8Array || body === undefined;
    const response = await this.#fetch(id, path, { method, headers, body: plain ? body : JSON.stringify(body) });
    const text = await response.text();
    const isJson = response.headers.get('content-type')?.includes('json');
    return { status: response.status, headers: response.headers, text, data: isJson ? JSON.parse(text) : null };
  }

  // Like `request`, but asserts success.
  async requestOk(...args) {
    const response = await this.request(...args);
    assert.ok(response.status < 300, `${args.slice(0, 2).join(' ')}: ${response.status} ${response.text}`);
    return response;
  }

  put(key, value, query = '') {
    return this.requestOk('PUT', `/v1/kv/${encode(key)}${query}`, value);
  }

  // Returns a key's value as text, or null if the key is absent.
  async get(key) {
    const { status, text } = await this.request('GET', `/v1/kv/${encode(key)}`);
    return status === 404 ? null : text;
  }

  // Grants a lease and returns its ID.
  async lease(ttl) {
    return (await this.requestOk('POST', '/v1/leases', { ttl })).data.id;
  }

  // Waits for a leader other than `former`, and returns its ID.
  leader(former = null) {
    return waitFor('there is a leader', async () => {
      const { data } = await this.request('GET', '/v1/status');
      return data.leader_id !== former && data.leader_id;
    });
  }

  // Creates users (`{ user: [password, ...roles] }`) and roles (`{ role: [[permission, prefix], ...] }`), then enables
  // authentication. The first call must include root.
  async enableAuth(users, roles = {}) {
    const change = (path, body = {}) => this.requestOk('POST', `/v3/auth/${path}`, body);
    const base64 = (text) => Buffer.from(text).toString('base64');
    for (const [name, permissions] of Object.entries(roles)) {
      await change('role/add', { name });
      for (const [permType, prefix] of permissions) {
        const end = prefix.slice(0, -1) + String.fromCharCode(prefix.charCodeAt(prefix.length - 1) + 1);
        await change('role/grant', { name, perm: { permType, key: base64(prefix), range_end: base64(end) } });
      }
    }
    for (const [name, [password, ...granted]] of Object.entries(users)) {
      await change('user/add', { name, password });
      for (const role of granted) await change('user/grant', { user: name, role });
    }
    await change('enable');
  }
}
