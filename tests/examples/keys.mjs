// Tests `get` and `put` of examples/typescript/kvorum.ts against the three nodes at KVORUM_ENDPOINTS.

import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { test } from "node:test";

import { Unavailable, get, put, request, text } from "../../examples/typescript/kvorum.ts";

/** Lets the nodes execute every request, but loses the first `count` responses. */
function loseResponses(context, count) {
  const original = globalThis.fetch;
  const lossy = async (...args) => {
    await (await original(...args)).arrayBuffer();
    throw new TypeError("the response was lost");
  };
  context.mock.method(globalThis, "fetch", lossy, { times: count });
}

test("values keep their bytes", async () => {
  assert.equal(await get("ts/value"), undefined);
  for (const value of ["", "é", '{"a":1}', Uint8Array.from({ length: 256 }, (_, byte) => byte)]) {
    const modRevision = await put("ts/value", value);
    assert.deepEqual(await get("ts/value"), { value: Buffer.from(value), modRevision });
  }
});

test("keys keep their bytes", async () => {
  for (const key of ["ts/a b+c?d#e%2F", "ts/a/../b", "ts//", "ts/é\n", Buffer.from("ts/\xff\x00", "latin1")]) {
    const revision = await put(key, "v");
    assert.equal((await get(key)).modRevision, revision);
    const { items } = await request("GET", "/v1/kv?prefix=ts/");
    assert.equal(text(items.find((item) => item.mod_revision === revision), "key"), key.toString());
  }
  for (const key of [".", ".."]) await assert.rejects(get(key), RangeError);
});

test("a failed condition writes nothing", async () => {
  const first = await put("ts/condition", "1", { ifRevision: 0 });
  await assert.rejects(put("ts/condition", "2", { ifRevision: 0 }), { code: "condition_failed" });
  const second = await put("ts/condition", "3", { ifRevision: first });
  await assert.rejects(put("ts/condition", "4", { ifRevision: first }), { code: "condition_failed" });
  assert.equal((await get("ts/condition")).modRevision, second);
});

test("a failover applies a write once", async (context) => {
  loseResponses(context, 1);
  const revision = await put("ts/failover", "v", { ifRevision: 0 });
  assert.equal((await get("ts/failover")).modRevision, revision);
});

test("an idempotency key spans calls", async (context) => {
  const options = { idempotencyKey: "ts-retry" };
  loseResponses(context, 3);
  await assert.rejects(put("ts/retry", "v", options), Unavailable);
  const { modRevision } = await get("ts/retry");
  assert.equal(await put("ts/retry", "v", options), modRevision);
  await assert.rejects(put("ts/retry", "w", options), { code: "idempotency_mismatch" });
});
