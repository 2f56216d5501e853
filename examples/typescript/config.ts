// Follows the configuration under a prefix.

import { setTimeout as sleep } from "node:timers/promises";
import { type Item, Rejected, Unavailable, request, text, watch } from "./kvorum.ts";

type Config = Map<string, string>;
type Page = { revision: number; items: Item[]; more: boolean; cursor: string };

const [prefix] = process.argv.slice(2);
if (prefix === undefined) throw new Error("usage: config.ts PREFIX");

/** Returns all keys and values under the prefix, and the revision that they reflect. */
async function load(): Promise<[Config, number]> {
  const config: Config = new Map();
  const query = new URLSearchParams({ prefix });
  while (true) {
    const page = await request<Page>("GET", `/v1/kv?${query}`, undefined, 5_000);
    for (const item of page.items) config.set(text(item, "key").slice(prefix.length), text(item, "value"));
    if (!page.more) return [config, page.revision];
    query.set("cursor", page.cursor);
  }
}

/** Replace this with your own code. */
function apply(config: Config) {
  console.log("config:", JSON.stringify(Object.fromEntries(config), [...config.keys()].sort()));
}

async function follow() {
  const [config, revision] = await load();
  apply(config);
  for await (const events of watch(prefix, revision)) {
    for (const event of events) {
      const key = text(event, "key").slice(prefix.length);
      if (event.type === "put") config.set(key, text(event, "value"));
      else config.delete(key);
    }
    apply(config); // Once per revision, so that a transaction takes effect as a whole.
  }
}

while (true) {
  try {
    await follow();
  } catch (error) {
    if (error instanceof Unavailable) await sleep(500);
    // After these two, the watch cannot resume, so list the keys again.
    else if (!(error instanceof Rejected && ["compacted", "future_revision"].includes(error.code))) throw error;
  }
}
