// Registers a service for as long as this process lives.

import { request, withLeases } from "./kvorum.ts";

const [name, address] = process.argv.slice(2);
if (!name || !address) throw new Error("usage: register.ts NAME ADDRESS");

await withLeases(async (lease) => {
  await request("PUT", `/v1/kv/services/api/${encodeURIComponent(name)}?lease=${lease.id}`, address);
  console.log(`registered ${name}`);
  await lease.lost;
});
