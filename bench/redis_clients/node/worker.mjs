// The worker for node-redis. bench/redis_clients/scenario.py describes its input and output.
// docs/redis/clients.md quotes the settings in this file, and a test compares the two.

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { createCluster, createSentinel } from "redis";

const FINAL_ATTEMPTS = 5;
const settings = JSON.parse(process.argv[2]);
const { nodes } = settings;

function readLogin({ username, password, ca }) {
  const login = { username, password, socket: { tls: true, ca: readFileSync(ca) } };
  return login;
}

function withTimeouts(login) {
  const socket = { ...login.socket, socketTimeout: 3000, reconnectStrategy: () => 100 };
  const options = { ...login, socket, pingInterval: 1000 };
  return options;
}

async function connectToSentinel(options) {
  const db = createSentinel({
    name: "mymaster",
    sentinelRootNodes: nodes,
    sentinelClientOptions: options,
    nodeClientOptions: options,
    scanInterval: 10000,
  });
  db.on("error", console.error);
  await db.connect();
  return db;
}

async function connectToCluster(options) {
  const db = createCluster({
    rootNodes: nodes.map((socket) => ({ socket })),
    defaults: options,
    topologyRefreshOnReconnectionAttemptStrategy: 1,
  });
  db.on("error", console.error);
  await db.connect();
  return db;
}

const connect = settings.client.endsWith("-cluster") ? connectToCluster : connectToSentinel;
const db = await connect(withTimeouts(settings.login ? readLogin(settings.login) : {}));
const msSince = (began) => Math.floor(performance.now() - began);
let hasEnded = false;
process.stdin.on("end", () => (hasEnded = true)).resume();

async function isKept(key) {
  for (let attempt = 1; ; attempt++) {
    try {
      return (await db.get(key)) === key;
    } catch (error) {
      if (attempt === FINAL_ATTEMPTS) throw error;
    }
  }
}

async function call(prefix) {
  const written = [];
  for (let number = 0; !hasEnded; number++) {
    const key = `${prefix}-${number}`;
    let began = performance.now();
    try {
      await db.set(key, key);
      written.push(key);
      console.log(`acknowledged ${msSince(began)}`);
      began = performance.now();
      const event = (await db.get(key)) === key ? "read" : "stale";
      console.log(`${event} ${msSince(began)}`);
    } catch (error) {
      const text = `${error.constructor.name}: ${error.message}`.split("\n")[0];
      console.log(`failed ${msSince(began)} ${Date.now()} ${text}`);
    }
    await sleep(settings.pause_ms);
  }
  for (const key of written) console.log(`${(await isKept(key)) ? "kept" : "lost"} ${key}`);
}

await Promise.all(Array.from({ length: settings.callers }, (_, n) => call(`${settings.client}-${n}`)));
process.stdout.write("", () => process.exit(0));
