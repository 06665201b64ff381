// Node libraries, each used through two servers. Prints what they returned as JSON.
// Usage: node scenarios.js REDIS_PORT REDIS_PORT MEMCACHED_PORT MEMCACHED_PORT
"use strict";
const { promisify } = require("node:util");

const host = "127.0.0.1";
const ports = process.argv.slice(2, 4).map(Number);
const memcachedPorts = process.argv.slice(4, 6);
// Enough keys that each host owns some.
const keys = Array.from({ length: 12 }, (_, n) => `key${n}`);
const forKeys = (run) => Promise.all(keys.map(run));
const succeeds = (promise) => promise.then(() => true, () => false);
const hours = (ms) => Math.round(ms / 3600_000);

const ioredis = () => ports.map((port) => new (require("ioredis"))({ host, port }));
const nodeRedis = (name = "redis") =>
  Promise.all(ports.map((port) => require(name).createClient({ socket: { host, port } }).connect()));

function sessions(Store, clients) {
  const [a, b] = clients.map((client) => new Store({ client }));
  const call = (store, method, ...args) => promisify(store[method]).apply(store, args);
  return (async () => {
    await forKeys((key) => call(a, "set", key, { cookie: {}, user: key }));
    await call(b, "touch", keys[1], { cookie: {} });
    await call(b, "destroy", keys[0]);
    const seen = [await forKeys((key) => call(b, "get", key)), await call(b, "length")];
    await call(a, "clear");
    return [seen, await call(b, "ids")];
  })();
}

function flexibleLimiter(kind, clients, options) {
  const Limiter = require("rate-limiter-flexible")[kind];
  const [a, b] = clients.map(
    (storeClient) => new Limiter({ storeClient, points: 4, duration: 3600, ...options }),
  );
  return forKeys(async (key) => {
    const first = await a.consume(key);
    const passed = await Promise.all([a, b, a, b, a, b].map((l) => succeeds(l.consume(key))));
    await a.reward(key, kind === "RateLimiterRedis" ? 2 : 0);
    const { consumedPoints } = await b.get(key);
    const deleted = await b.delete(key);
    await a.block(key, 3600);
    const blocked = !(await succeeds(b.consume(key)));
    return [hours(first.msBeforeNext), passed.filter(Boolean).length, consumedPoints, deleted, blocked];
  });
}

async function expressLimiter(name, options) {
  const [a, b] = (await nodeRedis()).map(
    (client) => new (require(name).RedisStore)({ sendCommand: (...args) => client.sendCommand(args), ...options }),
  );
  await a.init({ windowMs: 3600_000 });
  await b.init({ windowMs: 7200_000 });
  const show = (info) => [info.totalHits, hours(info.resetTime - Date.now())];
  return forKeys(async (key) => {
    const seen = [await a.get(key), await a.increment(key), await b.increment(key)];
    await a.decrement(key);
    seen.push(await b.get(key));
    await a.resetKey(key);
    return [...seen, await b.increment(key)].map(show);
  });
}

function locks(Redlock) {
  const clients = ioredis();
  const [a, b] = clients.map((client) => new Redlock([client], { retryCount: 0 }));
  return forKeys(async (key) => {
    const lock = await (await a.acquire([key], 3600_000)).extend(7200_000);
    const seen = [hours(await clients[1].pttl(key)), await succeeds(b.acquire([key], 3600_000))];
    await a.release(lock);
    seen.push(await succeeds(b.acquire([key], 3600_000)));
    return [...seen, await succeeds(lock.extend(3600_000)), await succeeds(a.release(lock))];
  });
}

const scenarios = {
  "connect-redis 9": async () => sessions(require("connect-redis").RedisStore, await nodeRedis()),
  "connect-redis 7": async () => sessions(require("connect-redis7").default, await nodeRedis("redis4")),
  keyv: async () => {
    const [a, b] = ports.map((port) => require("@keyv/redis").createKeyv(`redis://${host}:${port}`, { namespace: "n" }));
    for (const key of keys) await a.set(key, { key }, 3600_000);
    const seen = [await b.delete(keys[0]), await b.getMany(keys)];
    await b.clear();
    return [seen, await a.getMany(keys)];
  },
  "rate-limiter-flexible, ioredis": () => flexibleLimiter("RateLimiterRedis", ioredis()),
  "rate-limiter-flexible, node-redis": async () =>
    flexibleLimiter("RateLimiterRedis", await nodeRedis(), { useRedisPackage: true }),
  "rate-limiter-flexible, memcached": () =>
    flexibleLimiter("RateLimiterMemcache", memcachedPorts.map((port) => new (require("memcached"))(`${host}:${port}`))),
  "rate-limit-redis 6": () => expressLimiter("rate-limit-redis"),
  "rate-limit-redis 4": () => expressLimiter("rate-limit-redis4", { resetExpiryOnChange: true }),
  "redlock 4": () => locks(require("redlock")),
  "redlock 5": () => locks(require("redlock5").default),
};

(async () => {
  const [admin] = ioredis();
  const results = {};
  for (const [name, run] of Object.entries(scenarios)) {
    await admin.flushall();
    results[name] = await run();
  }
  process.stdout.write(JSON.stringify(results), () => process.exit(0));
})();
