// @ts-check
// A test client that takes a lock with node-redlock. Arguments: NAME URL...
"use strict";

const { createInterface } = require("node:readline");
const { setTimeout } = require("node:timers/promises");
const { Redis } = require("ioredis");
const { default: Redlock, ExecutionError, ResourceLockedError } = require("redlock");

/**
 * Answers requests until the input ends.
 * @param {string} name
 * @param {string[]} urls
 */
async function serve(name, urls) {
  const servers = urls.map((url) => new Redis(url));
  // Disable node-redlock's retries: they keep the keys after a split vote, blocking all clients until the keys expire.
  const redlock = new Redlock(servers, { retryCount: 0 });
  const attempt = () => redlock.acquire([name], 60_000).catch(ignoreContention);
  const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  for await (const request of lines) {
    let lock = await attempt();
    while (!lock && request === "wait") {
      lock = await setTimeout(20 + Math.random() * 100).then(attempt);
    }
    console.log(lock ? "held" : "refused");
    if (lock) {
      await lines.next();
      await lock.release();
      console.log("released");
    }
  }
  servers.forEach((server) => server.disconnect());
}

/**
 * Ignores contention, and throws any other error.
 * @param {unknown} error
 */
async function ignoreContention(error) {
  if (!(error instanceof ExecutionError)) throw error;
  for (const reason of (await error.attempts[0]).votesAgainst.values()) {
    if (!(reason instanceof ResourceLockedError)) throw reason;
  }
  return undefined;
}

void serve(process.argv[2], process.argv.slice(3));
