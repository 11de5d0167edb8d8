// Tests the member at TEST_ENDPOINT with the unmodified Node client etcd3.
// tests/end-to-end/node_client.rs runs this file with Node's built-in test runner.
'use strict';

const test = require('node:test');
const assert = require('node:assert/strict');
const { once } = require('node:events');
const { Etcd3, EtcdLockFailedError, EtcdLeaseInvalidError, STMConflictError } = require('etcd3');

const hosts = process.env.TEST_ENDPOINT;
assert.ok(hosts, 'TEST_ENDPOINT is not set: a Rust test starts the member and sets it');

// Defines a test that has its own client and key namespace.
function clientTest(name, body) {
  test(name, { timeout: 240_000 }, async t => {
    const etcd = new Etcd3({ hosts });
    t.after(() => etcd.close());
    const keys = etcd.namespace(`/node/${name}/`);
    await keys.delete().all();
    await body(keys, etcd);
  });
}

const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));

// Resolves to the next `count` events of a watcher, each as [kind, key, value].
function nextEvents(watcher, count) {
  return new Promise((resolve, reject) => {
    const events = [];
    const recordEvent = kind => kv => {
      events.push([kind, kv.key.toString(), kv.value.toString()]);
      if (events.length === count) resolve(events);
    };
    watcher.on('put', recordEvent('put')).on('delete', recordEvent('delete')).on('error', reject);
  });
}

clientTest('put, get and delete return current and previous values', async keys => {
  await keys.put('a').value('1');
  const previousKv = await keys.put('a').value('2').getPrevious();
  assert.equal(previousKv.value.toString(), '1');
  assert.equal(await keys.get('a').string(), '2');
  assert.equal(await keys.get('a').serializable(true).number(), 2);
  assert.equal(await keys.get('none').string(), null);

  const [kv] = (await keys.get('a').exec()).kvs;
  assert.equal(kv.version, '2');
  assert.equal(Number(kv.mod_revision), Number(kv.create_revision) + 1);
  assert.equal(await keys.get('a').revision(kv.create_revision).string(), '1');

  const bytes = Buffer.from([...Array(256).keys()]);
  await keys.put('bytes').value(bytes);
  assert.deepEqual(await keys.get('bytes').buffer(), bytes);

  const [deletedKv] = await keys.delete().key('a').getPrevious();
  assert.equal(deletedKv.value.toString(), '2');
  assert.equal((await keys.delete().key('a')).deleted, '0');
});

clientTest('range requests support count, sort and limit', async keys => {
  for (let n = 0; n < 12; n++) await keys.put(`k${String(n).padStart(2, '0')}`).value(String(50 - n));

  assert.equal(await keys.getAll().prefix('k').count(), 12);
  assert.deepEqual(await keys.getAll().prefix('k').sort('Key', 'Descend').limit(2).keys(), ['k11', 'k10']);
  assert.deepEqual(await keys.getAll().prefix('k').sort('Value', 'Ascend').limit(2).strings(), { k11: '39', k10: '40' });
  assert.deepEqual(await keys.getAll().inRange({ start: 'k03', end: 'k05' }).numbers(), { k03: 47, k04: 46 });

  const page = await keys.getAll().prefix('k').limit(5).exec();
  assert.deepEqual([page.more, page.count, page.kvs.length], [true, '12', 5]);
  assert.equal((await keys.delete().range(keys.range({ start: 'k00', end: 'k05' }))).deleted, '5');
});

clientTest('transaction runs the branch that its comparison selects', async keys => {
  const createIfAbsent = () =>
    keys.if('a', 'Create', '==', 0).then(keys.put('a').value('new'), keys.get('a')).else(keys.get('a')).commit();

  const firstResponse = await createIfAbsent();
  assert.equal(firstResponse.succeeded, true);
  assert.equal(firstResponse.responses[1].response_range.kvs[0].value.toString(), 'new');

  const secondResponse = await createIfAbsent();
  assert.equal(secondResponse.succeeded, false);
  assert.equal(secondResponse.responses[0].response_range.kvs[0].value.toString(), 'new');

  const comparisons = [
    ['Value', '==', 'new'],
    ['Version', '==', 1],
    ['Mod', '>', 1],
    ['Lease', '==', 0],
    ['Value', '<', 'newer'],
    ['Value', '!=', 'old'],
  ];
  for (const [target, operator, value] of comparisons) {
    const response = await keys.if('a', target, operator, value).then(keys.get('a')).commit();
    assert.equal(response.succeeded, true, target + operator);
  }
});

clientTest('STM loses no concurrent increments and detects conflicts', async keys => {
  await keys.put('n').value('0');
  const increment = () => keys.stm({ retries: 50 }).transact(tx => tx.get('n').number().then(n => tx.put('n').value(n + 1)));
  await Promise.all([...Array(5)].map(async () => { for (let i = 0; i < 4; i++) await increment(); }));
  assert.equal(await keys.get('n').number(), 20);

  await assert.rejects(
    keys.stm({ retries: 0 }).transact(async tx => {
      await tx.get('n').number();
      await keys.put('n').value('from outside');
      await tx.put('n').value('inside');
    }), STMConflictError);
});

clientTest('watch delivers puts and deletes in order', async keys => {
  const watcher = await keys.watch().prefix('').withPreviousKV().create();
  const events = nextEvents(watcher, 4);

  await keys.put('a').value('1');
  await keys.put('b').value('2');
  await keys.put('a').value('3');
  await keys.delete().key('a');
  assert.deepEqual(await events, [['put', 'a', '1'], ['put', 'b', '2'], ['put', 'a', '3'], ['delete', 'a', '']]);
  await watcher.cancel();
});

clientTest('watch replays history and filters by event type', async keys => {
  const startRevision = (await keys.put('a').value('0')).header.revision;
  for (let n = 1; n < 40; n++) await keys.put('a').value(String(n));
  await keys.delete().key('a');

  // Historical events may arrive with the creation response, so attach listeners without waiting.
  const unfilteredWatcher = keys.watch().key('a').startRevision(startRevision).watcher();
  const values = (await nextEvents(unfilteredWatcher, 41)).map(([, , value]) => value);
  assert.deepEqual(values, [...Array(40).keys()].map(String).concat(['']));

  const deleteWatcher = keys.watch().key('a').startRevision(startRevision).only('delete').watcher();
  assert.deepEqual(await nextEvents(deleteWatcher, 1), [['delete', 'a', '']]);
  await Promise.all([unfilteredWatcher.cancel(), deleteWatcher.cancel()]);
});

clientTest('twenty watchers share one stream', async keys => {
  const watchers = await Promise.all([...Array(20).keys()].map(n => keys.watch().key(`k${n}`).create()));
  const events = watchers.map(w => nextEvents(w, 1));
  for (let n = 0; n < 20; n++) await keys.put(`k${n}`).value(String(n));

  const eventsByWatcher = await Promise.all(events);
  for (const [n, [[, key, value]]] of eventsByWatcher.entries()) {
    assert.deepEqual([key, value], [`k${n}`, String(n)]);
  }
  await Promise.all(watchers.map(w => w.cancel()));
});

clientTest('lease expires only after keep-alives stop', async keys => {
  // The TTL is long enough to survive a machine stall between two renewals.
  const lease = keys.lease(8);
  await lease.put('kept').value('1');
  const renewalDeadline = performance.now() + 9000;
  await once(lease, 'keepaliveSucceeded');
  const id = await lease.grant();

  do {
    await sleep(500);
    assert.equal(await keys.get('kept').string(), '1', 'renewals must keep the key beyond the TTL');
  } while (performance.now() < renewalDeadline);
  assert.equal((await lease.keepaliveOnce()).TTL, '8');

  const watcher = await keys.watch().key('kept').create();
  const expiryEvents = nextEvents(watcher, 1);
  lease.release();
  assert.deepEqual(await expiryEvents, [['delete', 'kept', '']]);
  const ttlResponse = await keys.leaseClient.leaseTimeToLive({ ID: id, keys: true });
  assert.equal(ttlResponse.TTL, '-1');
  await watcher.cancel();
});

clientTest('revoking a lease deletes its keys', async keys => {
  const lease = keys.lease(600);
  await lease.put('a').value('1');
  const id = await lease.grant();
  const ttlResponse = await keys.leaseClient.leaseTimeToLive({ ID: id, keys: true });
  assert.deepEqual([ttlResponse.grantedTTL, ttlResponse.keys.length], ['600', 1]);

  await lease.revoke();
  assert.equal(await keys.get('a').string(), null);
  await assert.rejects(keys.put('a').value('x').lease(id), /requested lease not found/);
});

clientTest('externally revoked lease emits the lost event', async keys => {
  const lease = keys.lease(8);
  const id = await lease.grant();
  const lostEvent = once(lease, 'lost');
  await keys.leaseClient.leaseRevoke({ ID: id });
  const [error] = await lostEvent;
  assert.ok(error instanceof EtcdLeaseInvalidError, String(error));
});

clientTest('lock cannot be acquired until it is released', async keys => {
  const lock = keys.lock('l').ttl(600);
  await lock.acquire();
  await assert.rejects(keys.lock('l').acquire(), EtcdLockFailedError);
  await lock.release();
  assert.equal(await keys.lock('l').do(() => 42), 42);
});

clientTest('election passes leadership on resign', async (keys, etcd) => {
  const firstElection = etcd.election('node', 600);
  const secondElection = etcd.election('node', 600);

  const firstCampaign = firstElection.campaign('first');
  await firstCampaign.wait();
  assert.equal(await secondElection.leader(), 'first');

  const secondCampaign = secondElection.campaign('second');
  await firstCampaign.resign();
  await secondCampaign.wait();
  assert.equal(await firstElection.leader(), 'second');
  await secondCampaign.resign();
});

clientTest('cluster and maintenance calls succeed', async (keys, etcd) => {
  const status = await etcd.maintenance.status();
  assert.match(status.version, /^3\.\d+\.\d+$/);

  const { members } = await etcd.cluster.memberList({});
  assert.deepEqual(members.map(m => m.name), ['m1']);
  assert.equal(members[0].ID, status.leader);

  assert.ok((await etcd.maintenance.hash()).hash > 0);
  await etcd.maintenance.defragment();
  assert.deepEqual((await etcd.maintenance.alarm({ action: 'Get', memberID: 0, alarm: 'None' })).alarms, []);

  const snapshot = await etcd.maintenance.snapshot();
  let snapshotSize = 0;
  snapshot.on('data', chunk => { snapshotSize += chunk.blob.length; });
  await once(snapshot, 'end');
  // A snapshot consists of whole pages followed by a SHA-256 hash.
  assert.equal(snapshotSize % 512, 32);
});

clientTest('invalid requests return upstream error messages', async (keys, etcd) => {
  const revision = Number((await keys.put('a').value('1')).header.revision);
  await assert.rejects(keys.get('a').revision(revision + 1000).string(), /required revision is a future revision/);
  await etcd.kv.compact({ revision, physical: true });
  await assert.rejects(keys.get('a').revision(revision - 1).string(), /required revision has been compacted/);

  await assert.rejects(etcd.put('').value('x'), /key is not provided/);
  await assert.rejects(keys.put('a').value('x').lease('12345678'), /requested lease not found/);
  await assert.rejects(keys.put('a').value('x'.repeat(1_600_000)), /request is too large/);
  assert.equal(await keys.get('a').string(), '1', 'the client must remain usable after errors');
});
