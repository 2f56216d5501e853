// Elects one leader among several processes.

import { setTimeout as sleep } from "node:timers/promises";
import { type Item, type Lease, Unavailable, request, withLeases } from "./kvorum.ts";

const [name, prefix = "election/scheduler"] = process.argv.slice(2);
if (!name) throw new Error("usage: election.ts NAME [PREFIX]");

/** Joins the queue, as etcd's clients do. Returns the fencing token if this lease's key is the oldest. */
async function campaign(lease: Lease, key: string): Promise<number | undefined> {
  const oldest = { get: { prefix: `${prefix}/`, sort_by: "create_revision", limit: 1 } };
  const txn = JSON.stringify({
    compare: [{ key, target: "create_revision", relation: "=", number: 0 }],
    then: [{ put: { key, value: name, lease: lease.id } }, oldest],
    // An earlier attempt has created the key, even if its response was lost.
    else: [oldest],
  });
  const { results } = await request<{ results: { get: { items: Item[] } }[] }>("POST", "/v1/txn", txn);
  const [holder] = results.at(-1)!.get.items;
  return holder.lease === lease.id ? holder.create_revision : undefined;
}

async function lead(lease: Lease, token: number) {
  console.log(`${name} leads with token ${token}`);
  // Replace this with your own work: check lease.alive before each step, and pass the token on.
  await lease.lost;
  console.log(`${name} stepped down`);
}

await withLeases(async (lease) => {
  const key = `${prefix}/${lease.id.toString(16)}`;
  while (lease.alive) {
    const token = await campaign(lease, key).catch((error) => {
      if (!(error instanceof Unavailable)) throw error;
    });
    if (token && lease.alive) {
      lease.endWithKey(key, token);
      return lead(lease, token);
    }
    await sleep(1_000);
  }
});
