// A sharded counter: callboard agent --shards 12 --advertise 127.0.0.1:7001 -- node counter.mjs (see README.md).
import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { crc32 } from "node:zlib";
import { Lease, watchOwners } from "./lease.mjs";

const SHARDS = 12;
const store = process.env.STORE_ADDRESS ?? "127.0.0.1:7100";
const lease = new Lease();
const ownerOf = watchOwners();

/** Counts in memory, and writes the result to the store before it is acknowledged. */
async function add(grant, key) {
  const stored = grant.state.has(key) ? 0 : await write(grant, key, 0);
  const count = (grant.state.get(key) ?? stored) + 1;
  grant.state.set(key, count);
  await write(grant, key, count);
  return count;
}

/** Raises the stored count, and returns it. This process may freeze here, so the store checks the fence. */
async function write(grant, key, count) {
  const url = `http://${store}/${key}?fence=${grant.fence}&count=${count}`;
  const response = await fetch(url, { method: "PUT", signal: AbortSignal.timeout(5000) });
  if (!response.ok) throw new Error(await response.text());
  return await response.json();
}

/** Adds one to a counter, or redirects to its owner. */
async function serveAdd(key, host) {
  const shard = crc32(key) % SHARDS;
  try {
    const reply = await lease.use(shard, async (grant) => {
      return { count: await add(grant, key), fence: grant.fence, pid: process.pid, shard };
    });
    if (reply) return [200, JSON.stringify(reply)];
  } catch (error) {
    return [503, `the outcome is unknown: ${error.message}`];
  }
  const owner = ownerOf(shard);
  if (owner && owner !== host) return [307, "", { Location: `http://${owner}/add/${key}` }];
  return [421, "the shard is moving: try again"];
}

/** A request that works for `holdMs`, for `make faults SERVICE=`. */
async function serveProbe(shard, holdMs) {
  const fence = await lease.use(shard, async (grant) => {
    if (holdMs) await sleep(holdMs);
    return grant.isValid() && grant.fence;
  });
  return fence ? [200, fence] : [421, "not my shard"];
}

function route({ method, url, headers }) {
  const [, key] = /^POST \/add\/([\w-]+)$/.exec(`${method} ${url}`) ?? [];
  if (key) return serveAdd(key, headers.host);
  const [, shard, holdMs] = /^GET \/probe\/(\d{1,5})(?:\?hold_ms=(\d{1,4}))?$/.exec(`${method} ${url}`) ?? [];
  return shard ? serveProbe(Number(shard), Number(holdMs ?? 0)) : [404, "not found"];
}

const server = createServer(async (request, response) => {
  const [status, text, headers] = await route(request);
  response.writeHead(status, headers).end(`${text}\n`);
});
await once(server.listen(process.env.PORT, process.env.LISTEN_HOST ?? "127.0.0.1"), "listening");
for (const signal of ["SIGTERM", "SIGINT"]) process.on(signal, () => (lease.isLeaving = true));
await lease.run();
process.exit();
