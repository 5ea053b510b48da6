// Drives three processes of `examples/socketio` with the real `socket.io-client`, and kills one midway.
//
//     node tests/clients/socketio.mjs PATH_OF_SERVER_BINARY [CLIENT_PACKAGE]
//
// It runs once with the default notice of a gap, a reconnect, and once with an event. Only in the second run does a
// client stay connected through the crash, so only there can it show that it misses nothing from the survivors.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { get } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { TOKEN_SECRET_FILE, tokenOf } from "./tokens.mjs";

const clientPackage = process.argv[3] ?? "socket.io-client";
const { io } = await import(clientPackage);

const WATCHDOG_MS = 60_000;
// Far above the watchdog, so a request that waits out its timeout fails the run.
const TIMEOUT_SECS = 600;
const NODES = ["a", "b", "c"];

const binary = process.argv[2];
assert(binary, "usage: node socketio.mjs PATH_OF_SERVER_BINARY [CLIENT_PACKAGE]");
const directory = mkdtempSync(join(tmpdir(), "socketio-"));
const children = new Set();
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  rmSync(directory, { recursive: true, force: true });
});
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));
writeFileSync(join(directory, "secret"), randomBytes(32).toString("hex"), { mode: 0o600 });

const counts = { requests: 0, ticks: 0, acks: 0, reconnected: 0, notified: 0, moved: 0 };
const waiting = new Set();
const changed = () => waiting.forEach((check) => check());

/** Waits until `condition` holds. It is checked after each event. */
function until(what, condition) {
  const stalled = new Error(`stalled: ${what}`);
  return new Promise((resolve, reject) => {
    const watchdog = setTimeout(reject, WATCHDOG_MS, stalled);
    const check = () => {
      if (!condition()) return;
      clearTimeout(watchdog);
      waiting.delete(check);
      resolve();
    };
    waiting.add(check);
    check();
  });
}

async function startServer(name, env) {
  const child = spawn(binary, [], {
    stdio: ["ignore", "pipe", "inherit"],
    env: {
      NODE: name,
      MESH: "127.0.0.1:0",
      HTTP: "127.0.0.1:0",
      SECRET_FILE: join(directory, "secret"),
      MIN_NODES: NODES.length,
      TIMEOUT_SECS,
      TICK_MILLIS: 20,
      ...env,
    },
  });
  children.add(child);
  child.on("exit", (code, signal) => assert(!children.has(child), `${name} ended: ${code ?? signal}`));
  const server = { name, kill: () => children.delete(child) && child.kill("SIGKILL") };
  createInterface(child.stdout).on("line", (line) => {
    const [key, address] = line.split(" ");
    server[key] = address;
    changed();
  });
  await until(`the mesh address of ${name}`, () => server.mesh);
  return server;
}

class Client {
  /** The arguments of the events so far. */
  said = [];
  files = [];
  answers = [];
  questions = [];
  /** The reasons of the disconnects so far. */
  disconnects = [];
  gaps = 0;
  up = false;
  /** For each server, its last tick on this connection, and the number of its ticks on any. */
  last = {};
  ticks = Object.fromEntries(NODES.map((name) => [name, 0]));

  static async connect(server, { namespace = "", transport = "websocket" } = {}) {
    const client = new Client();
    const options = { forceNew: true, transports: [transport], reconnectionDelay: 50, timeout: WATCHDOG_MS };
    client.socket = io(`http://${server.http}${namespace}`, options);
    const on = (event, handle) => client.socket.on(event, (...values) => (handle(...values), changed()));
    on("connect", () => Object.assign(client, { up: true, last: {}, id: client.socket.id }));
    on("disconnect", (reason) => ((client.up = false), client.disconnects.push(reason)));
    on("tick", (node, number) => client.tick(node, number));
    on("gap", () => client.gaps++);
    on("said", (data) => client.said.push(data));
    on("file", (name, bytes) => client.files.push([name, bytes]));
    on("answer", (id, answer) => client.answers.push([id, answer]));
    on("question", (data, reply) => client.questions.push(() => reply(`${data} ${client.id}`)));
    await until(`a connection to ${server.name}`, () => client.up);
    return client;
  }

  /** No notice excuses a hole within a connection: only the killed server's last ticks may be missing. */
  tick(node, number) {
    // The client library hands over the last connection's remaining events just before `connect`.
    if (!this.up) return;
    if (node in this.last) assert.equal(number, this.last[node] + 1, `the ticks of ${node}`);
    this.last[node] = number;
    this.ticks[node]++;
    counts.ticks++;
  }

  async call(event, command = {}) {
    const reply = await this.socket.timeout(WATCHDOG_MS).emitWithAck(event, command);
    assert.equal(reply?.error, undefined, `${event} ${JSON.stringify(command)}`);
    counts.requests++;
    return reply?.ok;
  }
}

const ids = (clients) => clients.map((client) => client.id).sort();
const fetched = async (caller, command) => (await caller.call("sockets", command)).sort();

/** Waits until the cluster lists only `clients`. Release 4.7 leaves its old transport open when it reconnects. */
async function untilNoStaleSocket(caller, clients) {
  const deadline = Date.now() + WATCHDOG_MS;
  while ((await fetched(caller)).length > clients.length) {
    assert(Date.now() < deadline, "a socket is still listed after its client has reconnected");
    await sleep(100);
  }
}

/** Asserts that exactly `expected` of `clients` get an emit. A second emit to all shows that the others did not. */
async function reaches(caller, command, clients, expected) {
  const data = { text: "ü\n", nested: [1, null] };
  await caller.call("say", { ...command, data });
  await caller.call("say", { data: "end" });
  await until(`say ${JSON.stringify(command)}`, () => clients.every((client) => client.said.includes("end")));
  for (const client of clients) {
    assert.deepEqual(client.said.splice(0), expected.includes(client) ? [data, "end"] : ["end"]);
  }
}

/** Has `repliers` acknowledge one after another, each only after the caller has the previous answer. */
async function ask(caller, command, asked, repliers = asked) {
  const ended = caller.call("ask", { ...command, data: "from" });
  await until("the question", () => asked.every((client) => client.questions.length === 1));
  const replies = new Map(asked.map((client) => [client, client.questions.pop()]));
  for (const client of repliers) {
    replies.get(client)();
    await until("an acknowledgement", () => caller.answers.length > 0);
    assert.deepEqual(caller.answers.splice(0), [[client.id, `from ${client.id}`]]);
    counts.acks++;
  }
  return { ended };
}

async function ticksFlow(clients, nodes) {
  const before = clients.map((client) => ({ ...client.ticks }));
  const flows = (client, i) => nodes.every((node) => client.ticks[node] >= before[i][node] + 25);
  await until(`ticks from ${nodes}`, () => clients.every(flows));
}

async function operations(servers, all) {
  const [a1, a2, b1, b2, c1, c2] = all;
  assert.equal(await a1.call("servers"), 3);
  assert.deepEqual(await fetched(b1), ids(all));
  for (const client of [a2, b1, c1]) await client.call("enter", "red");
  for (const client of [b1, c2]) await client.call("enter", "blue");
  await reaches(a1, { to: ["red"] }, all, [a2, b1, c1]);
  await reaches(a1, { to: ["red", "blue"] }, all, [a2, b1, c1, c2]);
  await reaches(c1, { to: ["red"], except: ["blue"] }, all, [a2, c1]);
  await reaches(a1, { socket: b2.id }, all, [b2]);
  assert.deepEqual(await fetched(a1, { to: ["blue"] }), ids([b1, c2]));
  assert.deepEqual((await a1.call("rooms")).sort(), ["blue", "red"]);

  await a1.call("join", { to: ["blue"], room: "green" });
  await a1.call("join", { socket: c1.id, room: "green" });
  await reaches(a1, { to: ["green"] }, all, [b1, c1, c2]);
  assert.deepEqual((await a1.call("rooms", { socket: c1.id })).sort(), ["green", "red"]);
  await a1.call("leave", { socket: c2.id, room: "green" });
  await reaches(a1, { to: ["green"] }, all, [b1, c1]);
  await a1.call("leave", { to: ["red"], room: "green" });
  assert.deepEqual(await fetched(a1, { to: ["green"] }), []);

  const file = ["name", randomBytes(20_000)];
  a1.socket.emit("file", ...file);
  await until("the file", () => all.slice(1).every((client) => client.files.length > 0));
  for (const client of all) assert.deepEqual(client.files, client === a1 ? [] : [file]);

  await (await ask(a1, {}, all.toReversed())).ended;
  await (await ask(a1, { socket: c2.id }, [c2])).ended;
  assert.deepEqual(a1.answers, []);

  // More replies at once than a socket's buffer holds.
  await Promise.all(Array.from({ length: 1000 }, () => a2.call("enter", "red")));

  const guests = await Promise.all(servers.map((server) => Client.connect(server)));
  await a1.call("kick", { socket: guests[2].id });
  for (const guest of guests.slice(0, 2)) await guest.call("enter", "guests");
  await a1.call("kick", { to: ["guests"] });
  await until("the remote disconnects", () => guests.every((guest) => !guest.up));
  for (const guest of guests) assert.deepEqual(guest.disconnects, ["io server disconnect"]);
  assert.deepEqual(await fetched(a1), ids(all));

  const team = await Promise.all(servers.map((server) => Client.connect(server, { namespace: "/team/x" })));
  await reaches(team[0], {}, team, team);
  assert.deepEqual([await team[0].call("servers"), await fetched(team[0])], [3, ids(team)]);
  await team[1].call("close");
  assert.deepEqual([await team[0].call("servers"), await fetched(team[0])], [2, ids([team[0], team[2]])]);
  for (const member of team) member.socket.close();
  await reaches(b1, {}, all, all);
}

async function run(env) {
  const servers = [];
  for (const name of NODES) {
    servers.push(await startServer(name, servers.length ? { ...env, SEEDS: servers[0].mesh } : env));
  }
  await until("the servers", () => servers.every((server) => server.http));
  const pair = (server) => ["websocket", "polling"].map((transport) => Client.connect(server, { transport }));
  const all = await Promise.all(servers.flatMap(pair));
  const [survivors, victims, caller] = [all.slice(0, 4), all.slice(4), all[0]];
  await operations(servers, all);
  await ticksFlow(all, NODES);
  for (const client of all) assert.deepEqual([client.gaps, client.disconnects], [0, []]);

  if (env.GAP_EVENT) {
    // The other victim's answer shows that the caller's server knows whom it waits for.
    const { ended } = await ask(caller, {}, all, all.slice(0, 5));
    servers[2].kill();
    const [sockets, count] = await Promise.all([fetched(caller), caller.call("servers"), ended]);
    assert.deepEqual([sockets, count], [ids(survivors), 2]);
    assert.deepEqual(caller.answers.map(([id]) => id), [victims[1].id]);
    assert.match(caller.answers.pop()[1].error, /Closed/);
    await until("the gap events", () => survivors.every((client) => client.gaps > 0));
    counts.notified += survivors.length;
  } else {
    servers[2].kill();
    await until("the reconnects", () => survivors.every((client) => client.disconnects.length > 0 && client.up));
    counts.reconnected += survivors.length;
  }

  await until("the victims' disconnects", () => victims.every((client) => !client.up));
  for (const client of victims) client.socket.close();
  const moved = await Promise.all(pair(servers[1]));
  const now = [...survivors, ...moved];
  counts.moved += moved.length;
  await ticksFlow(now, ["a", "b"]);
  await reaches(moved[0], {}, now, now);
  await untilNoStaleSocket(caller, now);
  await (await ask(caller, {}, now)).ended;
  for (const client of [caller, moved[0]]) {
    assert.deepEqual([await fetched(client), await client.call("servers")], [ids(now), 2]);
  }
  for (const client of survivors) assert.deepEqual(client.disconnects, env.GAP_EVENT ? [] : ["parse error"]);
  for (const client of now) client.socket.close();
  for (const server of servers) server.kill();
}

/** With a secret, each namespace requires a token. Without one, the server stays on loopback. */
async function checkAccess() {
  const guarded = await startServer("guarded", { MIN_NODES: 1, TOKEN_SECRET_FILE });
  const open = await startServer("open", { MIN_NODES: 1 });
  await until("the HTTP addresses", () => guarded.http && open.http);
  for (const namespace of ["", "/team/red"]) {
    for (const [auth, expected] of [
      [undefined, "a token is required"],
      [{ token: `${tokenOf("ada")}x` }, "the token is invalid"],
      [{ token: tokenOf("ada") }, "connected"],
    ]) {
      const socket = io(`http://${guarded.http}${namespace}`, { forceNew: true, auth });
      const outcome = await new Promise((resolve) => {
        socket.on("connect", () => resolve("connected")).on("connect_error", (error) => resolve(error.message));
      });
      assert.equal(outcome, expected);
      socket.close();
    }
  }
  const status = ({ http }) =>
    new Promise((resolve) => {
      const options = { headers: { host: "chat.example" }, agent: false };
      get(`http://${http}/socket.io/?EIO=4&transport=polling`, options, (response) => resolve(response.statusCode));
    });
  assert.deepEqual([await status(guarded), await status(open)], [200, 403]);
  const { stderr } = spawnSync(binary, [], { env: { HTTP: "0.0.0.0:0" }, timeout: WATCHDOG_MS });
  assert.match(`${stderr}`, /TOKEN_SECRET_FILE is not set/);
  for (const server of [guarded, open]) server.kill();
}

await checkAccess();
await run({});
await run({ GAP_EVENT: "gap" });
const summary = Object.entries(counts).map(([name, count]) => `${count} ${name}`);
process.stdout.write(`${clientPackage}: passed (${summary.join(", ")})\n`, () => process.exit(0));
