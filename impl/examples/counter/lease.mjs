// A client of `callboard agent`. It needs only the standard library: copy it into your service.
import { setTimeout as sleep } from "node:timers/promises";

const agent = process.env.CALLBOARD_AGENT ?? "http://127.0.0.1:50015";

/** One shard under one fence. A new fence starts with an empty `state`, because another owner may have written. */
class Grant {
  state = new Map();
  until = [0, 0];

  constructor(fence) {
    this.fence = fence; // a string, because it can exceed the 53 bits of a number
  }

  /** Checks the deadline on both clocks, because the monotonic one stops while the machine is suspended. */
  isValid() {
    return performance.now() < this.until[0] && Date.now() < this.until[1];
  }
}

/** The shards that this process may serve. Call `run` once, and `use` in each request. */
export class Lease {
  isLeaving = false;
  #grants = new Map();
  #serving = {};
  #running = new Set();

  /** Returns `work(grant)`, or undefined if the shard must be refused. A handoff waits for it, until the deadline. */
  async use(shard, work) {
    shard = Number(shard); // the agent's replies have shards as strings
    const grant = this.#grants.get(shard);
    if (!(shard in this.#serving && grant.isValid())) return undefined;
    const request = { shard };
    this.#running.add(request);
    try {
      return await work(grant);
    } finally {
      this.#running.delete(request);
    }
  }

  /** Polls the agent. After `isLeaving` is set, returns when the shards have moved or their deadline has passed. */
  async run() {
    for (let token = ""; ; ) {
      const holding = new Set(Object.keys(this.#serving).map(Number));
      for (const { shard } of this.#running) holding.add(shard);
      const sent = [performance.now(), Date.now()]; // before sending, so that a late reply cannot extend the lease
      const reply = await call("/v1/lease", 5000, { token, holding: [...holding], leaving: this.isLeaving });
      if (reply) {
        token = reply.token;
        this.#adopt(reply.shards, [sent[0] + reply.valid_ms, sent[1] + reply.valid_ms]);
        if (reply.left) return;
      } else if (this.isLeaving && !this.#grants.values().some((grant) => grant.isValid())) {
        return; // after an error, change nothing: the deadline does the rest
      }
    }
  }

  #adopt(fences, until) {
    this.#serving = fences;
    for (const shard of Object.keys(fences).map(Number)) {
      if (this.#grants.get(shard)?.fence !== fences[shard]) this.#grants.set(shard, new Grant(fences[shard]));
      this.#grants.get(shard).until = until;
    }
  }
}

/** Returns a function from a shard to its owner's address. It may be out of date, so an owner must check its lease. */
export function watchOwners() {
  let table = { version: "", owners: [] };
  (async () => {
    for (;;) table = (await call(`/v1/owners?after=${table.version}`, 60_000)) ?? table;
  })();
  return (shard) => table.owners[shard]?.address;
}

/** Returns the agent's reply. After an error, prints it, waits briefly, and returns undefined. */
async function call(path, timeoutMs, body) {
  const post = body && { method: "POST", body: JSON.stringify(body), headers: { "Content-Type": "application/json" } };
  try {
    const response = await fetch(agent + path, { ...post, signal: AbortSignal.timeout(timeoutMs) });
    if (!response.ok) throw new Error(await response.text());
    return await response.json();
  } catch (error) {
    console.error(`callboard agent: ${(error.cause ?? error).message}`);
    return await sleep(250);
  }
}
