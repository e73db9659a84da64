// @ts-check
// Compares a server's replies with those recorded from SQL Server 2025, using tedious, Microsoft's Node.js driver.
//
//     node recorded.mjs PORT USER PASSWORD DATABASE
//
// It prints each answer that differs, and fails if any does.

import { createRequire } from "node:module";
import { setTimeout as delay } from "node:timers/promises";

/** @type {typeof import("tedious")} */
const { Connection, Request, TYPES } = createRequire(import.meta.url)("tedious");

/** @typedef {import("tedious").Connection} Client */
/** @typedef {{ rows: unknown[], messages: string[] }} Answer A batch's rows, errors (E) and notices (I). */
/** @typedef {{ status: unknown, messages: string[], steps: number, failure: string | undefined }} Returned */

const [port, userName, password, database] = process.argv.slice(2);
let compared = 0;
let different = 0;

/**
 * Compares an answer with the recorded one.
 * @param {string} what
 * @param {unknown} answer
 * @param {unknown} recorded
 */
function compare(what, answer, recorded) {
  compared += 1;
  if (JSON.stringify(answer) !== JSON.stringify(recorded)) {
    different += 1;
    console.log(`${what}: ${JSON.stringify(answer)}, but SQL Server answers ${JSON.stringify(recorded)}`);
  }
}

/** @returns {Promise<Client>} */
function open() {
  return new Promise((resolve, reject) => {
    const options = { port: Number(port), database, encrypt: false, requestTimeout: 20000, cancelTimeout: 3000 };
    const authentication = { type: /** @type {"default"} */ ("default"), options: { userName, password } };
    const client = new Connection({ server: "127.0.0.1", authentication, options });
    client.connect((error) => (error ? reject(error) : resolve(client)));
  });
}

/**
 * Collects the server's errors and informational messages until the returned function is called.
 * @param {Client} client
 * @param {string[]} messages
 */
function listen(client, messages) {
  /** @typedef {{ number: number, state: number, class: number }} Message */
  const error = (/** @type {Message} */ m) => messages.push(`E${m.number}/${m.state}/${m.class}`);
  const info = (/** @type {Message} */ m) => messages.push(`I${m.number}/${m.state}/${m.class}`);
  client.on("errorMessage", error);
  client.on("infoMessage", info);
  return () => {
    client.off("errorMessage", error);
    client.off("infoMessage", info);
  };
}

/**
 * Runs a batch.
 * @param {Client} client
 * @param {string} sql
 * @returns {Promise<Answer>}
 */
function query(client, sql) {
  return new Promise((resolve) => {
    /** @type {Answer} */
    const answer = { rows: [], messages: [] };
    const stop = listen(client, answer.messages);
    const request = new Request(sql, (error) => {
      stop();
      if (error && !answer.messages.some((text) => text.startsWith("E"))) answer.messages.push(error.message);
      resolve(answer);
    });
    request.on("row", (/** @type {{ value: unknown }[]} */ columns) => {
      answer.rows.push(columns.length === 1 ? columns[0].value : columns.map((column) => column.value));
    });
    client.execSqlBatch(request);
  });
}

/**
 * Calls a procedure. The request can be cancelled.
 * @param {Client} client
 * @param {string} procedure
 * @param {Record<string, string | number>} parameters
 * @returns {Promise<Returned>}
 */
function call(client, procedure, parameters) {
  return new Promise((resolve) => {
    /** @type {Returned} */
    const returned = { status: null, messages: [], steps: 0, failure: undefined };
    const stop = listen(client, returned.messages);
    const request = new Request(procedure, (error) => {
      stop();
      returned.failure = error ? String("code" in error ? error.code : error.message) : undefined;
      resolve(returned);
    });
    request.on("doneProc", (_count, _more, status) => (returned.status = status));
    request.on("doneInProc", () => (returned.steps += 1));
    for (const [name, value] of Object.entries(parameters)) {
      request.addParameter(name, typeof value === "number" ? TYPES.Int : TYPES.NVarChar, value);
    }
    client.callProcedure(request);
  });
}

/** @param {string} call */
const returning = (call) => `DECLARE @rc int; EXEC @rc = ${call}; SELECT @rc AS rc`;

/**
 * Returns the SQL that acquires a lock.
 * @param {string} resource
 * @param {string} mode
 * @param {{ owner?: string, timeout?: number, principal?: string }} how
 */
function get(resource, mode, { owner = "Session", timeout = 0, principal } = {}) {
  const of = principal ? `, @DbPrincipal = '${principal}'` : "";
  return returning(
    `sp_getapplock @Resource = N'${resource}', @LockMode = '${mode}', @LockOwner = '${owner}', @LockTimeout = ${timeout}${of}`,
  );
}

/**
 * Returns the SQL that releases a lock.
 * @param {string} resource
 */
const free = (resource, owner = "Session") =>
  returning(`sp_releaseapplock @Resource = N'${resource}', @LockOwner = '${owner}'`);

/** @param {string} resource */
const modeOf = (resource, owner = "Session") => `APPLOCK_MODE('public', N'${resource}', '${owner}')`;

/**
 * @param {string} resource
 * @param {string} mode
 */
const testOf = (resource, mode, owner = "Session") => `APPLOCK_TEST('public', N'${resource}', '${mode}', '${owner}')`;

/** @param {Client} a */
async function oneSession(a) {
  /** @type {[string, string, unknown[], string[]][]} */
  const steps = [
    ["a free lock", get("foo", "Exclusive"), [0], []],
    ["its mode, and a test by its holder", `SELECT ${modeOf("foo")}, ${testOf("foo", "Exclusive")}`, [["Exclusive", 1]], []],
    ["the same lock again", get("foo", "Exclusive"), [0], []],
    ["a release", free("foo"), [0], []],
    ["it is still held", `SELECT ${modeOf("foo")}`, ["Exclusive"], []],
    ["another release", free("foo"), [0], []],
    ["it is free", `SELECT ${modeOf("foo")}`, ["NoLock"], []],
    ["a release of a lock that isn't held", free("foo"), [-999], ["E1223/1/16"]],
    ["Transaction owner, no transaction", get("foo", "Exclusive", { owner: "Transaction" }), [-999], ["I15626/1/0"]],
    ["an unknown mode", get("foo", "Bogus"), [-999], ["I15625/1/0"]],
    ["an unknown owner", get("foo", "Shared", { owner: "Bogus" }), [-999], ["I15625/1/0"]],
    ["a release with an unknown owner", free("foo", "Bogus"), [-999], ["I15625/1/0"]],
    ["a Transaction-owned release, no transaction", free("foo", "Transaction"), [-999], ["E3918/1/16"]],
    ["a timeout of -2", get("foo", "Shared", { timeout: -2 }), [-999], ["E1227/2/16"]],
    ["no resource", returning("sp_getapplock NULL, 'Shared', 'Session', 0"), [-999], ["E1224/5/16"]],
    ["an unknown principal", get("foo", "Shared", { principal: "nobody" }), [-999], ["E1202/1/16"]],
    ["APPLOCK_MODE outside a transaction", `SELECT ${modeOf("foo", "Transaction")}`, [], ["E3918/2/16"]],
    ["APPLOCK_TEST outside a transaction", `SELECT ${testOf("foo", "Exclusive", "Transaction")}`, [], ["E3918/2/16"]],
    [
      "a CASE around the mode",
      `SELECT CAST(XACT_STATE() AS int), CASE WHEN XACT_STATE() <> 0 THEN ${modeOf("foo", "Transaction")} END`,
      [[0, null]],
      [],
    ],
    ["the mode for an unknown owner", `SELECT ${modeOf("foo", "Bogus")}`, [], ["E1226/1/16"]],
    ["a test for an unknown mode", `SELECT ${testOf("foo", "Bogus")}`, [], ["E1225/3/16"]],
  ];
  for (const [what, sql, rows, messages] of steps) compare(what, await query(a, sql), { rows, messages });
}

/** @param {Client} a */
async function names(a) {
  const long = "a".repeat(255);
  const longer = `DECLARE @rc int, @l nvarchar(300); SET @l = N'${long}b'; EXEC @rc = sp_getapplock @Resource = @l, \
@LockMode = 'Exclusive', @LockOwner = 'Session', @LockTimeout = 0; \
SELECT @rc, ${modeOf(long)}, APPLOCK_MODE('public', @l, 'Session')`;
  compare("a name of 256 characters", await query(a, longer), { rows: [[0, "Exclusive", "Exclusive"]], messages: [] });
  await query(a, free(long));
  const cases = `${get("Case", "Exclusive")}, ${modeOf("case")}, ${modeOf("Case ")}, ${modeOf("Case")}`;
  compare("case and spaces", await query(a, cases), { rows: [[0, "NoLock", "NoLock", "Exclusive"]], messages: [] });
  await query(a, free("Case"));
  compare("an empty name", await query(a, `${get("", "Shared")}, ${modeOf("")}`), {
    rows: [[0, "Shared"]],
    messages: [],
  });
  await query(a, free(""));
}

/**
 * Checks the compatibility of every pair of modes.
 * @param {Client} a
 * @param {Client} b
 */
async function modes(a, b) {
  const asked = ["IntentShared", "Shared", "Update", "IntentExclusive", "Exclusive"];
  /** @type {[string, string[], number[]][]} */
  const table = [
    ["IntentShared", ["IntentShared"], [0, 0, 0, 0, -1]],
    ["Shared", ["Shared"], [0, 0, 0, -1, -1]],
    ["Update", ["Update"], [0, 0, -1, -1, -1]],
    ["IntentExclusive", ["IntentExclusive"], [0, -1, -1, 0, -1]],
    ["SharedIntentExclusive", ["Shared", "IntentExclusive"], [0, -1, -1, -1, -1]],
    ["UpdateIntentExclusive", ["Update", "IntentExclusive"], [0, -1, -1, -1, -1]],
    ["Exclusive", ["Exclusive"], [-1, -1, -1, -1, -1]],
  ];
  for (const [held, parts, answers] of table) {
    for (const part of parts) await query(a, get("m", part));
    compare(`${held} is held`, await query(a, `SELECT ${modeOf("m")}`), { rows: [held], messages: [] });
    for (const [at, mode] of asked.entries()) {
      const test = await query(b, `SELECT ${testOf("m", mode)}`);
      compare(`a test for ${mode} while ${held} is held`, test, { rows: [answers[at] + 1], messages: [] });
      const got = await query(b, get("m", mode));
      compare(`${mode} while ${held} is held`, got, { rows: [answers[at]], messages: [] });
      if (got.rows[0] === 0) await query(b, free("m"));
    }
    for (let left = parts.length; left > 0; left -= 1) await query(a, free("m"));
  }
}

/**
 * Waits, transactions and conversions.
 * @param {Client} a
 * @param {Client} b
 * @param {Client} d
 */
async function waits(a, b, d) {
  /** @param {string} what @param {Promise<Answer>} answer @param {unknown} status */
  const checkResult = async (what, answer, status, /** @type {string[]} */ messages = []) =>
    compare(what, await answer, { rows: [status], messages });
  const long = { timeout: 10000 };
  await query(a, get("foo", "Exclusive"));
  await checkResult("a lock that others hold", query(b, get("foo", "Exclusive")), -1);
  const begin = Date.now();
  await checkResult("a wait of 400 ms", query(b, get("foo", "Exclusive", { timeout: 400 })), -1);
  compare("the wait lasts until its timeout", Date.now() - begin >= 350, true);
  await checkResult("a release of another session's lock", query(b, free("foo")), -999, ["E1223/1/16"]);
  await checkResult("names are case-sensitive", query(b, get("FOO", "Exclusive")), 0);
  await query(b, free("FOO"));
  await checkResult("another principal is another lock", query(b, get("foo", "Exclusive", { principal: "dbo" })), 0);
  await query(b, "EXEC sp_releaseapplock N'foo', 'Session', 'dbo'");
  let wait = query(b, get("foo", "Exclusive", long));
  await delay(300);
  await query(a, free("foo"));
  await checkResult("a lock after a wait", wait, 1);
  await query(b, free("foo"));

  const c = await open();
  await query(c, get("s", "Exclusive"));
  wait = query(b, get("s", "Exclusive", long));
  await delay(300);
  c.close();
  await checkResult("a lock after its holder disconnects", wait, 1);
  await query(b, free("s"));

  await query(a, "BEGIN TRAN");
  await query(a, get("t", "Exclusive", { owner: "Transaction" }));
  await checkResult("a lock of a transaction", query(b, get("t", "Shared")), -1);
  const inside = `SELECT CAST(XACT_STATE() AS int), ${modeOf("t")}, CASE WHEN XACT_STATE() <> 0 THEN ${modeOf("t", "Transaction")} END`;
  await checkResult("a CASE in a transaction", query(a, inside), [1, "NoLock", "Exclusive"]);
  await checkResult("a session's request for its own transaction's lock", query(a, get("t", "Exclusive")), 0);
  await query(a, free("t"));
  wait = query(b, get("t", "Shared", long));
  await delay(300);
  await query(a, "ROLLBACK");
  await checkResult("a lock after a rollback", wait, 1);
  await query(b, free("t"));

  await query(a, get("q", "Shared"));
  wait = query(b, get("q", "Exclusive", { timeout: 1500 }));
  await delay(300);
  await checkResult("a reader behind a waiting writer", query(d, get("q", "Shared")), -1);
  await checkResult("APPLOCK_TEST accounts for waiters", query(d, `SELECT ${testOf("q", "Shared")}`), 0);
  await checkResult("the writer times out", wait, -1);
  await checkResult("a reader after that", query(d, get("q", "Shared")), 0);
  await query(d, free("q"));
  await query(a, free("q"));

  await query(a, get("cv", "Shared"));
  await query(b, get("cv", "Shared"));
  await checkResult("a conversion while another reader holds the lock", query(a, get("cv", "Exclusive")), -1);
  wait = query(a, get("cv", "Exclusive", long));
  await delay(300);
  await checkResult("a reader behind a conversion", query(d, get("cv", "Shared")), -1);
  await query(b, free("cv"));
  await checkResult("a conversion after a wait", wait, 1);
  await checkResult("a release of one of two references", query(a, free("cv")), 0);
  await checkResult("it stays exclusive", query(a, `SELECT ${modeOf("cv")}`), "Exclusive");
  await query(a, free("cv"));
}

/**
 * @param {Client} a
 * @param {Client} b
 */
async function deadlock(a, b) {
  const long = { timeout: 15000 };
  await query(a, get("d1", "Exclusive"));
  await query(b, get("d2", "Exclusive"));
  const waits = [query(a, get("d2", "Exclusive", long))];
  await delay(300);
  waits.push(query(b, get("d1", "Exclusive", long)));
  const victim = await Promise.race(waits.map((wait, at) => wait.then(() => at)));
  compare("the victim of a deadlock", await waits[victim], { rows: [-3], messages: [] });
  await (victim ? query(b, free("d2")) : query(a, free("d1")));
  compare("the other session gets the lock", await waits[1 - victim], { rows: [1], messages: [] });
  for (const client of [a, b]) for (const resource of ["d1", "d2"]) await query(client, free(resource));
}

/**
 * Calls of procedures, one of which is cancelled.
 * @param {Client} a
 * @param {Client} b
 */
async function calls(a, b) {
  const lock = { Resource: "rpc", LockMode: "Exclusive", LockOwner: "Session", LockTimeout: 0 };
  const release = { Resource: "rpc", LockOwner: "Session" };
  const got = await call(a, "sp_getapplock", lock);
  compare("a call", [got.status, got.messages], [0, []]);
  compare("its number of DONEINPROC tokens", got.steps, 9);
  const refused = await call(b, "sys.sp_getapplock", lock);
  compare("a call for another session's lock", [refused.status, refused.messages], [-1, []]);
  const foreign = await call(b, "sp_releaseapplock", release);
  compare("a release of another session's lock", [foreign.status, foreign.messages], [-999, ["E1223/1/16"]]);

  const wait = call(b, "sp_getapplock", { ...lock, LockTimeout: -1 });
  await delay(500);
  b.cancel();
  const outcome = await Promise.race([wait.then((returned) => returned.failure), delay(6000, "never")]);
  compare("a wait that is cancelled", outcome, "ECANCEL");
  if (outcome === "ECANCEL") {
    compare("the connection after that", await query(b, `SELECT ${modeOf("rpc")}`), { rows: ["NoLock"], messages: [] });
  }
  await call(a, "sp_releaseapplock", release);
}

const [a, b, d] = [await open(), await open(), await open()];
await oneSession(a);
await names(a);
await modes(a, b);
await waits(a, b, d);
await deadlock(a, b);
await calls(a, b);
console.log(`${different} of ${compared} answers differ`);
process.exit(different ? 1 : 0);
