// Uses a cluster through the client etcd3, and reports what it sees.
// tests/end-to-end/client_faults/session.rs describes the arguments and the output.

const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const LEASE_TTL_SECONDS = 24;
const DEADLINES_SECONDS = [2, 20];

const [name, endpoints, password] = process.argv.slice(2);
const auth = password && { username: "root", password };
const client = new Etcd3({ hosts: endpoints.split(","), auth });

function describe(error) {
  return `${error.constructor.name}: ${error.message}`.replaceAll("\n", " ");
}

async function holdLeaseAndLock() {
  const lease = client.lease(LEASE_TTL_SECONDS);
  lease.on("keepaliveSucceeded", () => console.log("succeeded renew"));
  lease.on("keepaliveFailed", (error) => console.log("failed", describe(error)));
  lease.on("lost", () => console.log("ended lease"));
  await lease.put(`held/${name}/lease`).value("");
  await client.lock(`held/${name}/lock`).ttl(LEASE_TTL_SECONDS).acquire();
}

async function watch(key) {
  const watcher = await client.watch().key(key).create();
  console.log("watching", key);

  watcher.on("data", (response) => {
    if (response.events.length === 0) {
      console.log("noticed a response without events for", key);
    }
  });
  watcher.on("put", (kv) => console.log("event", key, kv.version));
  watcher.on("disconnected", () => console.log("noticed a broken watch stream"));
  watcher.on("error", (error) => console.log(`ended watch of ${key}:`, describe(error)));
}

async function repeat(call, deadlineSeconds, createRequest) {
  for (let count = 0; ; count++) {
    try {
      const deadline = Date.now() + deadlineSeconds * 1000;
      await createRequest(count).options({ deadline }).exec();
      console.log("succeeded", call);
    } catch (error) {
      console.log("failed", describe(error));
    }
    await sleep(1000);
  }
}

async function main() {
  await holdLeaseAndLock();
  await watch("busy");
  await watch("quiet");

  for (const deadline of DEADLINES_SECONDS) {
    repeat("put", deadline, (count) => client.put(`writes/${name}/${deadline}-${count}`).value(""));
    repeat("get", deadline, () => client.get("busy"));
  }
  console.log("ready");
}

main();
