// What the examples share: reads and writes that fail over, watches, and leases that renew themselves.

import { setTimeout as sleep } from "node:timers/promises";

const ENDPOINTS = process.env.KVORUM_ENDPOINTS ?? "127.0.0.1:21001,127.0.0.1:21002,127.0.0.1:21003";
const NODES = ENDPOINTS.split(",").map((node) => (node.includes("://") ? node : `http://${node}`));
const TTL_MS = 5_000;
// An idle watch gets a heartbeat every 15 seconds, so a longer silence means that the node is gone.
const WATCHDOG_MS = 20_000;

const headers: Record<string, string> = {};
let current = 0; // The index of the node to try first.

type Options = Omit<RequestInit, "headers"> & { headers?: Record<string, string> };
type Bytes = Partial<Record<"key" | "key_base64" | "value" | "value_base64", string>>;
export type Item = Bytes & { create_revision: number; lease?: number };
export type Entry = { value: Buffer; modRevision: number };
export type Change = Bytes & { type: "put" | "delete" };

/** No node could serve the request. A write may have been applied all the same. */
export class Unavailable extends Error {}

/** The cluster rejected the request, and a retry would not help. */
export class Rejected extends Error {
  code: string;
  constructor(error: { code: string; message: string }) {
    super(error.message);
    this.code = error.code;
  }
}

async function send(node: number, path: string, options: Options): Promise<Response> {
  const response = await fetch(NODES[node] + path, { ...options, headers: { ...headers, ...options.headers } });
  if (response.ok) return response;
  const body = await response.text();
  if (response.status === 429 || response.status >= 500) throw new Unavailable(body);
  throw new Rejected(JSON.parse(body).error);
}

function failOver(node: number, error: unknown) {
  if (error instanceof Rejected) throw error;
  console.error(`${NODES[node]}: ${(error as Error).cause ?? error}`);
  current = (node + 1) % NODES.length;
}

/** Tries each node once, and returns the response's JSON. The request must be safe to repeat. */
export async function request<T>(method: string, path: string, body?: string, timeoutMs = 1_000): Promise<T> {
  return onAnyNode(path, { method, body }, timeoutMs, (response) => response.json() as Promise<T>);
}

async function onAnyNode<T>(path: string, options: Options, timeoutMs: number, read: (_: Response) => Promise<T>) {
  for (const _ of NODES) {
    const node = current;
    try {
      return await read(await send(node, path, { ...options, signal: AbortSignal.timeout(timeoutMs) }));
    } catch (error) {
      failOver(node, error);
    }
  }
  throw new Unavailable(`${options.method} ${path} failed on every node`);
}

function keyPath(key: string | Uint8Array): string {
  const encoded = Buffer.from(key).toString("hex").replaceAll(/../g, "%$&");
  // `fetch` would drop these from the path, even though they are encoded.
  if (encoded === "%2e" || encoded === "%2e%2e") throw new RangeError('the keys "." and ".." cannot be in a URL');
  return `/v1/kv/${encoded}`;
}

/** Returns the key's entry, or undefined if it does not exist. */
export async function get(key: string | Uint8Array, timeoutMs = 5_000): Promise<Entry | undefined> {
  try {
    return await onAnyNode(keyPath(key), { method: "GET" }, timeoutMs, async (response) => ({
      value: Buffer.from(await response.arrayBuffer()),
      modRevision: Number(response.headers.get("ETag")!.replaceAll('"', "")),
    }));
  } catch (error) {
    if (error instanceof Rejected && error.code === "not_found") return undefined;
    throw error;
  }
}

/**
 * Writes once, however many nodes are tried, and returns the key's new mod revision.
 *
 * With `ifRevision`, throws `Rejected` with the code `condition_failed` unless that is the key's mod revision; 0 means
 * that the key must not exist. To call again after `Unavailable`, pass the same `idempotencyKey` each time.
 */
export async function put(
  key: string | Uint8Array,
  value: string | Uint8Array,
  options: { ifRevision?: number; idempotencyKey?: string; timeoutMs?: number } = {},
): Promise<number> {
  const { ifRevision, idempotencyKey = crypto.randomUUID(), timeoutMs = 5_000 } = options;
  const headers: Record<string, string> = { "Idempotency-Key": idempotencyKey };
  if (ifRevision === 0) headers["If-None-Match"] = "*";
  else if (ifRevision !== undefined) headers["If-Match"] = `"${ifRevision}"`;

  const read = async (response: Response) => ((await response.json()) as { revision: number }).revision;
  return onAnyNode(keyPath(key), { method: "PUT", body: Buffer.from(value), headers }, timeoutMs, read);
}

/** Yields the events of each revision after `revision`, resuming on another node if one fails. */
export async function* watch(prefix: string, revision: number): AsyncGenerator<Change[]> {
  while (true) {
    const node = current;
    const query = new URLSearchParams({ prefix, from_revision: `${revision + 1}` });
    const connection = new AbortController();
    const watchdog = setTimeout(() => connection.abort(new Unavailable("no heartbeat")), WATCHDOG_MS);
    try {
      const response = await send(node, `/v1/watch?${query}`, { signal: connection.signal });
      let pending = "";
      for await (const chunk of response.body!.pipeThrough(new TextDecoderStream())) {
        watchdog.refresh();
        const messages = (pending + chunk).split("\n\n");
        pending = messages.pop()!;
        for (const message of messages) {
          const field = (name: string) =>
            message.split("\n").find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
          const data = JSON.parse(field("data") ?? "{}");
          // If the error is permanent, the next node rejects the request.
          if (field("event") === "error") throw new Unavailable(data.error.message);
          if (field("event") === "change") yield data.events;
          revision = data.revision ?? revision;
        }
      }
      throw new Unavailable("the watch ended");
    } catch (error) {
      failOver(node, error);
    } finally {
      clearTimeout(watchdog);
      connection.abort();
    }
    await sleep(500);
  }
}

/** Returns an item's key or value, replacing bytes that are not UTF-8. */
export function text(item: Bytes, field: "key" | "value"): string {
  return item[field] ?? Buffer.from(item[`${field}_base64`]!, "base64").toString();
}

/** A lease that renews itself until it is lost or `end` is called. */
export class Lease {
  readonly id: number;
  #deadline = 0;
  #timer?: NodeJS.Timeout;
  #ended = new AbortController();
  /** Resolves as soon as the lease may have expired, or `end` is called. */
  readonly lost = new Promise((resolve) => this.#ended.signal.addEventListener("abort", resolve));

  static async grant(): Promise<Lease> {
    const sent = performance.now();
    const { id } = await request<{ id: number }>("POST", "/v1/leases", JSON.stringify({ ttl: TTL_MS / 1000 }));
    return new Lease(id, sent);
  }

  private constructor(id: number, sent: number) {
    this.id = id;
    this.#extend(sent);
    void this.#renew();
  }

  /** Whether the lease cannot have expired yet. This reads the clock, because timers can fire late. */
  get alive(): boolean {
    return !this.#ended.signal.aborted && performance.now() < this.#deadline;
  }

  end() {
    this.#ended.abort();
  }

  /** Ends the lease when this key is deleted. */
  endWithKey(key: string, createRevision: number) {
    // The watch is prompt, and the reads go on while it is stuck on a frozen node.
    for (const watches of [true, false]) void this.#checkKey(key, createRevision, watches);
  }

  async #checkKey(key: string, createRevision: number, watches: boolean) {
    const path = `/v1/kv?${new URLSearchParams({ prefix: key })}`;
    while (this.alive) {
      try {
        const page = await request<{ revision: number; items: Item[] }>("GET", path);
        if (page.items.every((item) => item.create_revision !== createRevision)) return this.end();
        if (watches) {
          for await (const _ of watch(key, page.revision)) break;
          continue;
        }
      } catch {
        // An error is no loss: the renewals decide how long to go on without the cluster.
      }
      await sleep(1_000);
    }
  }

  // The cluster restarts the TTL after the request was sent, however late its response arrives.
  #extend(sent: number) {
    this.#deadline = sent + TTL_MS;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.end(), this.#deadline - performance.now());
  }

  async #renew() {
    for (await sleep(1_000); this.alive; await sleep(1_000)) {
      const sent = performance.now();
      try {
        await request("POST", `/v1/leases/${this.id}/keep-alive`);
        this.#extend(sent);
      } catch (error) {
        if (error instanceof Rejected) this.end();
      }
    }
  }
}

/** Calls `job` with a lease, and again with a new one whenever it ends. Exits after SIGINT or SIGTERM. */
export async function withLeases(job: (lease: Lease) => Promise<void>): Promise<never> {
  let lease: Lease | undefined;
  let stopping = false;
  for (const signal of ["SIGINT", "SIGTERM"]) {
    process.once(signal, () => {
      stopping = true;
      lease?.end();
    });
  }
  while (!stopping) {
    try {
      lease = await Lease.grant();
      if (!stopping) await job(lease);
    } catch (error) {
      if (error instanceof Unavailable) await sleep(500);
      else if (!(error instanceof Rejected && error.code === "lease_not_found")) throw error;
    } finally {
      lease?.end();
      // If this fails, the lease expires, or already has.
      if (lease) await request("DELETE", `/v1/leases/${lease.id}`).catch(() => {});
      lease = undefined;
    }
  }
  process.exit();
}
