// Clusters of real nodes on loopback, for the tests and the pictures of the console.
//
// CONSOLE_BINARY is the program, CONSOLE_WORK a folder for data and logs, and CONSOLE_BASE_PORT the port below those of
// the nodes. One cluster runs at a time, so that all have the same ports.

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

// DEADLINE is how long a condition is waited for.
const DEADLINE = 60_000;

// A process that is told to end does so in order, and takes its nodes along.
for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => process.exit(1));

export const sleep = (pause) => new Promise((resolve) => setTimeout(resolve, pause));

// until gives the first value of `look` that is true. `tell` says in an error what there was instead.
export async function until(what, look, tell = () => '') {
  for (const end = Date.now() + DEADLINE; ;) {
    const found = await look();
    if (found) return found;
    if (Date.now() > end) throw new Error(`not so after ${DEADLINE / 1000} s: ${what}\n${await tell()}`);
    await sleep(50);
  }
}

// encode writes a key as a path has it.
export const encode = (key) => encodeURIComponent(key).replaceAll('%2F', '/');

export class Cluster {
  #name;
  #size;
  #flags;
  #secret;
  #running = new Map();

  // start gives a cluster of that many nodes, each with these flags, which is ready. One that `isSecure` has TLS, a
  // secret, and ports of their own for peers.
  static async start(name, { size = 3, flags = [], isSecure = false } = {}) {
    const cluster = new Cluster();
    Object.assign(cluster, { folder: join(WORK, name) });
    [cluster.#name, cluster.#size, cluster.#flags] = [name, size, flags];
    mkdirSync(cluster.folder);
    if (isSecure) cluster.#secure();
    process.on('exit', () => cluster.#running.forEach((node) => node.kill('SIGKILL')));
    for (const id of cluster.ids) cluster.#serve(id);
    await cluster.#answers(cluster.ids, '/health');
    const members = cluster.ids.map((id) => [id, cluster.addr(isSecure ? size + id : id)]);
    assert.equal((await cluster.call('POST', '/init', members)).status, 200);
    await cluster.#answers(cluster.ids, '/ready');
    return cluster;
  }

  get ids() {
    return Array.from({ length: this.#size }, (_, at) => at + 1);
  }

  addr(id) {
    return `127.0.0.1:${BASE_PORT + id}`;
  }

  origin(id) {
    return `${this.authority ? 'https' : 'http'}://${this.addr(id)}`;
  }

  #secure() {
    execFileSync(BINARY, ['cert', '--out', this.folder, ...this.ids.flatMap((id) => ['--node', `kv${id}=127.0.0.1`])], { stdio: 'pipe' });
    [this.authority, this.#secret] = [join(this.folder, 'ca.crt'), randomUUID()];
    writeFileSync(join(this.folder, 'secret'), this.#secret, { mode: 0o600 });
  }

  // Node's own fetch takes no authority.
  async #fetch(id, path, { method, headers, body } = {}) {
    if (!this.authority) return fetch(this.origin(id) + path, { method, headers, body });
    const given = { method, headers: { Authorization: `Bearer ${this.#secret}`, ...headers }, ca: readFileSync(this.authority), agent: false };
    const [answer] = await once(request(this.origin(id) + path, given).end(body), 'response');
    return new Response(await buffer(answer), { status: answer.statusCode, headers: answer.headers });
  }

  // endpoints is what commands of the binary call.
  get endpoints() {
    return this.ids.map((id) => this.addr(id)).join(',');
  }

  #serve(id, flags = this.#flags) {
    const log = openSync(join(this.folder, `${id}.log`), 'a');
    const args = ['serve', '--id', id, '--data-dir', join(this.folder, `${id}`), '--http-addr', this.addr(id), ...flags];
    if (this.authority) {
      args.push('--peer-addr', this.addr(this.#size + id), '--cluster-secret-file', join(this.folder, 'secret'),
        '--cert-file', join(this.folder, `kv${id}.crt`), '--key-file', join(this.folder, `kv${id}.key`));
    }
    const node = spawn(BINARY, args, { stdio: ['ignore', log, log] });
    // The tests do not wait for their nodes.
    node.unref();
    this.#running.set(id, node);
  }

  #answers(ids, path) {
    const isThere = async (id) => (await this.#fetch(id, path).catch(() => ({}))).ok;
    return until(`nodes ${ids} of ${this.#name} answer ${path}`, async () => (await Promise.all(ids.map(isThere))).every(Boolean),
      () => ids.map((id) => readFileSync(join(this.folder, `${id}.log`), 'utf8').slice(-2_000)).join('\n'));
  }

  // kill ends a node, whose data stays.
  async kill(id) {
    const node = this.#running.get(id);
    this.#running.delete(id);
    const over = once(node, 'exit');
    node.ref();
    node.kill('SIGKILL');
    await over;
  }

  // restart starts a killed node again, with other flags if they are given.
  async restart(id, flags) {
    this.#serve(id, flags);
    await this.#answers([id], '/ready');
  }

  async stop() {
    await Promise.all([...this.#running.keys()].map((id) => this.kill(id)));
  }

  // call sends a request to a node that runs, and gives `{ status, headers, text, data }`. An object is sent as JSON.
  async call(method, path, body, headers = {}) {
    const [id] = this.#running.keys();
    const plain = typeof body === 'string' || body instanceof Uint8Array || body === undefined;
    const answer = await this.#fetch(id, path, { method, headers, body: plain ? body : JSON.stringify(body) });
    const text = await answer.text();
    const isJson = answer.headers.get('content-type')?.includes('json');
    return { status: answer.status, headers: answer.headers, text, data: isJson ? JSON.parse(text) : null };
  }

  // must is call for what has to succeed.
  async must(...request) {
    const answer = await this.call(...request);
    assert.ok(answer.status < 300, `${request.slice(0, 2).join(' ')}: ${answer.status} ${answer.text}`);
    return answer;
  }

  put(key, value, query = '') {
    return this.must('PUT', `/v1/kv/${encode(key)}${query}`, value);
  }

  // get gives the value of a key as text, or null if there is none.
  async get(key) {
    const { status, text } = await this.call('GET', `/v1/kv/${encode(key)}`);
    return status === 404 ? null : text;
  }

  // lease grants one, and gives its id.
  async lease(ttl) {
    return (await this.must('POST', '/v1/leases', { ttl })).data.id;
  }

  // leader gives the id of the node that leads according to one that runs, once that is not `former`.
  leader(former = null) {
    return until('there is a leader', async () => {
      const { data } = await this.call('GET', '/v1/status');
      return data.leader_id !== former && data.leader_id;
    });
  }

  // administer makes users and roles, `{ user: [password, ...roles] }` and `{ role: [[right, prefix], ...] }`, and asks
  // every caller who it is from then on. The first call needs a user named root.
  async administer(users, roles = {}) {
    const change = (path, body = {}) => this.must('POST', `/v3/auth/${path}`, body);
    const base64 = (text) => Buffer.from(text).toString('base64');
    for (const [name, rights] of Object.entries(roles)) {
      await change('role/add', { name });
      for (const [permType, prefix] of rights) {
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
