// Tests openapi-fetch with the types that openapi-typescript generated.
//
//   node round_trips.mjs URL

import assert from 'node:assert/strict';
import createClient from 'openapi-fetch';
import type { components, operations, paths } from './kvorum.mjs';

type Schemas = components['schemas'];
type PutOptions = Omit<operations['put_key']['parameters'], 'path'>;
type Bytes = Uint8Array<ArrayBuffer>;

const client = createClient<paths>({ baseUrl: process.argv[2] });

const encode = (text: string): Bytes => new TextEncoder().encode(text);
const BINARY = Uint8Array.from({ length: 256 }, (_, byte) => byte);
const TEXT = 'grüße, "世界"\n';
const VALUES: Record<string, Bytes> = {
  text: encode(TEXT),
  binary: BINARY,
  empty: encode(''),
  'a/b//c/': encode('slashes'),
  'ä ?#%+': encode('escapes'),
};

// openapi-typescript types a binary body as a string, and openapi-fetch would send it as JSON. The serializer
// supplies the bytes instead.
function put(key: string, value: Bytes, options: PutOptions = {}) {
  return client.PUT('/v1/kv/{key}', {
    params: { path: { key }, ...options },
    headers: { 'Content-Type': 'application/octet-stream' },
    body: '',
    bodySerializer: () => value,
  });
}

// An empty value has no `data`, so only the status tells it from a missing key.
async function get(key: string, consistency?: Schemas['Consistency']): Promise<Bytes | undefined> {
  const { data, response } = await client.GET('/v1/kv/{key}', {
    params: { path: { key }, query: { consistency } },
    parseAs: 'arrayBuffer',
  });
  if (response.status === 404) return undefined;
  assert.equal(response.status, 200);
  return new Uint8Array(data ?? new ArrayBuffer(0));
}

async function values(prefix: string) {
  for (const [name, value] of Object.entries(VALUES)) {
    const created = await put(prefix + name, encode('old'));
    assert.deepEqual([created.response.status, created.data?.created], [201, true]);
    const replaced = await put(prefix + name, value);
    assert.deepEqual([replaced.response.status, replaced.data?.version], [200, 2]);
    assert.deepEqual(await get(prefix + name), value);
  }
  assert.deepEqual(await get(`${prefix}binary`, 'local'), BINARY);
  const present = { params: { path: { key: `${prefix}text` } } };
  assert.equal((await client.GET('/v1/kv/{key}', { ...present, parseAs: 'text' })).data, TEXT);
  assert.equal((await client.HEAD('/v1/kv/{key}', present)).response.headers.get('X-Kvorum-Version'), '2');

  const missing = { params: { path: { key: `${prefix}missing` } } };
  assert.equal((await client.GET('/v1/kv/{key}', missing)).error?.error.code, 'not_found');
  assert.equal((await client.HEAD('/v1/kv/{key}', missing)).response.status, 404);
}

async function listing(prefix: string) {
  const list = async (query: operations['list_keys']['parameters']['query']) =>
    (await client.GET('/v1/kv', { params: { query } })).data;
  const first = await list({ prefix, limit: 2 });
  assert.ok(first?.more && first.cursor && first.items);
  const last = await list({ cursor: first.cursor });
  assert.ok(last?.items && !last.more);
  const items = new Map([...first.items, ...last.items].map(item => [item.key?.slice(prefix.length), item]));
  assert.deepEqual([...items.keys()], Object.keys(VALUES).sort());
  assert.equal(items.get('text')?.value, TEXT);
  assert.equal(items.get('binary')?.value_base64, Buffer.from(BINARY).toString('base64'));
  assert.equal((await list({ prefix, count_only: true }))?.count, items.size);
}

async function conditions(key: string) {
  const first = await put(key, encode('1'), { header: { 'If-None-Match': '*' } });
  const header = { 'If-Match': `"${first.data?.revision}"` };
  const second = await put(key, encode('2'), { header });
  assert.ok(second.data);
  const { error, response } = await put(key, encode('3'), { header });
  assert.equal(response.status, 412);
  // The comparison compiles only if the type allows values in `details`.
  assert.ok(error?.error.details.mod_revision === second.data.revision);
  assert.equal((await client.DELETE('/v1/kv/{key}', { params: { path: { key } } })).data?.deleted, 1);
}

async function lease(key: string) {
  const id = (await client.POST('/v1/leases', { body: { ttl: 600 } })).data?.id;
  assert.ok(id);
  const path = { id };
  await put(key, encode('alive'), { query: { lease: id } });
  assert.equal((await client.POST('/v1/leases/{id}/keep-alive', { params: { path } })).data?.ttl, 600);
  const { data } = await client.GET('/v1/leases/{id}', { params: { path, query: { keys: true } } });
  assert.deepEqual(data?.keys, [{ key }]);
  assert.equal((await client.DELETE('/v1/leases/{id}', { params: { path } })).data?.revoked, id);
  assert.equal(await get(key), undefined);
}

async function transaction(key: string) {
  const body: Schemas['TxnBody'] = {
    compare: [{ key, target: 'create_revision', relation: '=', number: 0 }],
    then: [{ put: { key, value: 'mine' } }],
    else: [{ get: { key } }],
  };
  assert.equal((await client.POST('/v1/txn', { body })).data?.succeeded, true);
  const result = (await client.POST('/v1/txn', { body })).data?.results[0];
  assert.ok(result && 'get' in result);
  assert.equal(result.get.items[0].value, 'mine');
}

await values('typescript/values/');
await listing('typescript/values/');
await conditions('typescript/conditional');
await lease('typescript/leased');
await transaction('typescript/lock');
