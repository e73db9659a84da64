// @ts-check
// Compares a server's replies with those recorded from SQL Server 2025, using tedious, Microsoft's Node.js driver.
//
//     node recorded.mjs PORT USER PASSWORD DATABASE
//
// It prints each answer that differs, and fails if there is one.

import { createRequire } from "node:module";
import { setTimeout as delay } from "node:timers/promises";

/** @type {typeof import("tedious")} */
const { Connection, Request, TYPES } = createRequire(import.meta.url)("tedious");

/** @typedef {import("tedious").Connection} Client */
/** @typedef {{ rows: unknown[], said: string[] }} Answer The rows of a batch, and its errors (E) and information (I). */
/** @typedef {{ status: unknown, said: string[], steps: number, failure: string | undefined }} Returned */

const [port, userName, password, database] = process.argv.slice(2);
let asked = 0;
let different = 0;

/**
 * Compares an answer with the recorded one.
 * @param {string} what
 * @param {unknown} answer
 * @param {unknown} recorded
 */
function same(what, answer, recorded) {
  asked += 1;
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
 * Collects what the server says until the returned function is called.
 * @param {Client} client
 * @param {string[]} said
 */
function listen(client, said) {
  /** @typedef {{ number: number, state: number, class: number }} Message */
  const error = (/** @type {Message} */ m) => said.push(`E${m.number}/${m.state}/${m.class}`);
  const info = (/** @type {Message} */ m) => said.push(`I${m.number}/${m.state}/${m.class}`);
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
function ask(client, sql) {
  return new Promise((resolve) => {
    /** @type {Answer} */
    const answer = { rows: [], said: [] };
    const stop = listen(client, answer.said);
    const request = new Request(sql, (error) => {
      stop();
      if (error && !answer.said.some((said) => said.startsWith("E"))) answer.said.push(error.message);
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
    const returned = { status: null, said: [], steps: 0, failure: undefined };
    const stop = listen(client, returned.said);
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
 * Takes a lock.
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
 * Releases a lock.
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
    ["the same once more", get("foo", "Exclusive"), [0], []],
    ["a release", free("foo"), [0], []],
    ["it is still held", `SELECT ${modeOf("foo")}`, ["Exclusive"], []],
    ["another release", free("foo"), [0], []],
    ["it is free", `SELECT ${modeOf("foo")}`, ["NoLock"], []],
    ["a release of what isn't held", free("foo"), [-999], ["E1223/1/16"]],
    ["the owner Transaction without one", get("foo", "Exclusive", { owner: "Transaction" }), [-999], ["I15626/1/0"]],
    ["an unknown mode", get("foo", "Bogus"), [-999], ["I15625/1/0"]],
    ["an unknown owner", get("foo", "Shared", { owner: "Bogus" }), [-999], ["I15625/1/0"]],
    ["an unknown owner of a release", free("foo", "Bogus"), [-999], ["I15625/1/0"]],
    ["a release for a transaction without one", free("foo", "Transaction"), [-999], ["E3918/1/16"]],
    ["a time-out of -2", get("foo", "Shared", { timeout: -2 }), [-999], ["E1227/2/16"]],
    ["no resource", returning("sp_getapplock NULL, 'Shared', 'Session', 0"), [-999], ["E1224/5/16"]],
    ["an unknown principal", get("foo", "Shared", { principal: "nobody" }), [-999], ["E1202/1/16"]],
    ["the mode for a transaction without one", `SELECT ${modeOf("foo", "Transaction")}`, [], ["E3918/2/16"]],
    ["a test for a transaction without one", `SELECT ${testOf("foo", "Exclusive", "Transaction")}`, [], ["E3918/2/16"]],
    [
      "a CASE around the mode",
      `SELECT CAST(XACT_STATE() AS int), CASE WHEN XACT_STATE() <> 0 THEN ${modeOf("foo", "Transaction")} END`,
      [[0, null]],
      [],
    ],
    ["the mode for an unknown owner", `SELECT ${modeOf("foo", "Bogus")}`, [], ["E1226/1/16"]],
    ["a test for an unknown mode", `SELECT ${testOf("foo", "Bogus")}`, [], ["E1225/3/16"]],
  ];
  for (const [what, sql, rows, said] of steps) same(what, await ask(a, sql), { rows, said });
}

/** @param {Client} a */
async function names(a) {
  const long = "a".repeat(255);
  const longer = `DECLARE @rc int, @l nvarchar(300); SET @l = N'${long}b'; EXEC @rc = sp_getapplock @Resource = @l, \
@LockMode = 'Exclusive', @LockOwner = 'Session', @LockTimeout = 0; \
SELECT @rc, ${modeOf(long)}, APPLOCK_MODE('public', @l, 'Session')`;
  same("a name of 256 characters", await ask(a, longer), { rows: [[0, "Exclusive", "Exclusive"]], said: [] });
  await ask(a, free(long));
  const cases = `${get("Case", "Exclusive")}, ${modeOf("case")}, ${modeOf("Case ")}, ${modeOf("Case")}`;
  same("case and blanks", await ask(a, cases), { rows: [[0, "NoLock", "NoLock", "Exclusive"]], said: [] });
  await ask(a, free("Case"));
  same("an empty name", await ask(a, `${get("", "Shared")}, ${modeOf("")}`), { rows: [[0, "Shared"]], said: [] });
  await ask(a, free(""));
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
    for (const part of parts) await ask(a, get("m", part));
    same(`${held} is held`, await ask(a, `SELECT ${modeOf("m")}`), { rows: [held], said: [] });
    for (const [at, mode] of asked.entries()) {
      const test = await ask(b, `SELECT ${testOf("m", mode)}`);
      same(`a test for ${mode} beside ${held}`, test, { rows: [answers[at] + 1], said: [] });
      const got = await ask(b, get("m", mode));
      same(`${mode} beside ${held}`, got, { rows: [answers[at]], said: [] });
      if (got.rows[0] === 0) await ask(b, free("m"));
    }
    for (let left = parts.length; left > 0; left -= 1) await ask(a, free("m"));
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
  const is = async (what, answer, status, /** @type {string[]} */ said = []) =>
    same(what, await answer, { rows: [status], said });
  const long = { timeout: 10000 };
  await ask(a, get("foo", "Exclusive"));
  await is("a lock that others hold", ask(b, get("foo", "Exclusive")), -1);
  const begin = Date.now();
  await is("a wait of 400 ms", ask(b, get("foo", "Exclusive", { timeout: 400 })), -1);
  same("it lasts so long", Date.now() - begin >= 350, true);
  await is("a release of what others hold", ask(b, free("foo")), -999, ["E1223/1/16"]);
  await is("another case is another lock", ask(b, get("FOO", "Exclusive")), 0);
  await ask(b, free("FOO"));
  await is("another principal is another lock", ask(b, get("foo", "Exclusive", { principal: "dbo" })), 0);
  await ask(b, "EXEC sp_releaseapplock N'foo', 'Session', 'dbo'");
  let wait = ask(b, get("foo", "Exclusive", long));
  await delay(300);
  await ask(a, free("foo"));
  await is("a lock after a wait", wait, 1);
  await ask(b, free("foo"));

  const c = await open();
  await ask(c, get("s", "Exclusive"));
  wait = ask(b, get("s", "Exclusive", long));
  await delay(300);
  c.close();
  await is("a lock whose holder has gone", wait, 1);
  await ask(b, free("s"));

  await ask(a, "BEGIN TRAN");
  await ask(a, get("t", "Exclusive", { owner: "Transaction" }));
  await is("a lock of a transaction", ask(b, get("t", "Shared")), -1);
  const inside = `SELECT CAST(XACT_STATE() AS int), ${modeOf("t")}, CASE WHEN XACT_STATE() <> 0 THEN ${modeOf("t", "Transaction")} END`;
  await is("a CASE in a transaction", ask(a, inside), [1, "NoLock", "Exclusive"]);
  await is("the session beside its transaction", ask(a, get("t", "Exclusive")), 0);
  await ask(a, free("t"));
  wait = ask(b, get("t", "Shared", long));
  await delay(300);
  await ask(a, "ROLLBACK");
  await is("a lock after a rollback", wait, 1);
  await ask(b, free("t"));

  await ask(a, get("q", "Shared"));
  wait = ask(b, get("q", "Exclusive", { timeout: 1500 }));
  await delay(300);
  await is("a reader behind a writer who waits", ask(d, get("q", "Shared")), -1);
  await is("a test sees who waits", ask(d, `SELECT ${testOf("q", "Shared")}`), 0);
  await is("the writer's time is over", wait, -1);
  await is("a reader after that", ask(d, get("q", "Shared")), 0);
  await ask(d, free("q"));
  await ask(a, free("q"));

  await ask(a, get("cv", "Shared"));
  await ask(b, get("cv", "Shared"));
  await is("a conversion beside another reader", ask(a, get("cv", "Exclusive")), -1);
  wait = ask(a, get("cv", "Exclusive", long));
  await delay(300);
  await is("a reader behind a conversion", ask(d, get("cv", "Shared")), -1);
  await ask(b, free("cv"));
  await is("a conversion after a wait", wait, 1);
  await is("a release of one of two", ask(a, free("cv")), 0);
  await is("it stays exclusive", ask(a, `SELECT ${modeOf("cv")}`), "Exclusive");
  await ask(a, free("cv"));
}

/**
 * @param {Client} a
 * @param {Client} b
 */
async function deadlock(a, b) {
  const long = { timeout: 15000 };
  await ask(a, get("d1", "Exclusive"));
  await ask(b, get("d2", "Exclusive"));
  const waits = [ask(a, get("d2", "Exclusive", long))];
  await delay(300);
  waits.push(ask(b, get("d1", "Exclusive", long)));
  const victim = await Promise.race(waits.map((wait, at) => wait.then(() => at)));
  same("the victim of a deadlock", await waits[victim], { rows: [-3], said: [] });
  await (victim ? ask(b, free("d2")) : ask(a, free("d1")));
  same("the other one goes on", await waits[1 - victim], { rows: [1], said: [] });
  for (const client of [a, b]) for (const resource of ["d1", "d2"]) await ask(client, free(resource));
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
  same("a call", [got.status, got.said], [0, []]);
  same("its steps", got.steps, 9);
  const refused = await call(b, "sys.sp_getapplock", lock);
  same("a call for what others hold", [refused.status, refused.said], [-1, []]);
  const foreign = await call(b, "sp_releaseapplock", release);
  same("a release of what others hold", [foreign.status, foreign.said], [-999, ["E1223/1/16"]]);

  const wait = call(b, "sp_getapplock", { ...lock, LockTimeout: -1 });
  await delay(500);
  b.cancel();
  const outcome = await Promise.race([wait.then((returned) => returned.failure), delay(6000, "never")]);
  same("a wait that is cancelled", outcome, "ECANCEL");
  if (outcome === "ECANCEL") {
    same("the connection after that", await ask(b, `SELECT ${modeOf("rpc")}`), { rows: ["NoLock"], said: [] });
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
console.log(`${different} of ${asked} answers differ`);
process.exit(different ? 1 : 0);
