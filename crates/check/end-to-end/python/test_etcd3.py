"""Tests the member at TEST_ENDPOINT with the unmodified Python client etcd3.

Run by tests/end-to-end/python_client.rs, with the standard library's unittest.
"""

import io
import os
import queue
import threading
import time
import unittest

import etcd3
from etcd3 import exceptions
from etcd3.events import DeleteEvent, PutEvent

HOST, PORT = os.environ["TEST_ENDPOINT"].split(":")
TIMEOUT_SECS = 240


def wait_for(description, condition):
    """Polls until the condition holds, and fails after TIMEOUT_SECS."""
    deadline = time.monotonic() + TIMEOUT_SECS
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError("timed out waiting for " + description)
        time.sleep(0.05)


class V3ClientTest(unittest.TestCase):
    def setUp(self):
        self.etcd = etcd3.client(host=HOST, port=int(PORT), timeout=TIMEOUT_SECS)
        self.prefix = "/python/" + self._testMethodName + "/"

    def tearDown(self):
        self.etcd.delete_prefix(self.prefix)
        self.etcd.close()

    def revision(self):
        return self.etcd.get_response(self.prefix).header.revision

    def next_events(self, events, n):
        """Returns the next n events of a watch. A thread reads them, so the wait can time out."""
        event_queue = queue.Queue()

        def forward_events():
            for event in events:
                event_queue.put(event)

        threading.Thread(target=forward_events, daemon=True).start()
        return [event_queue.get(timeout=TIMEOUT_SECS) for _ in range(n)]

    def test_put_get_delete(self):
        key = self.prefix + "a"
        self.etcd.put(key, "1")
        response = self.etcd.put(key, "2", prev_kv=True)
        self.assertEqual(response.prev_kv.value, b"1")

        value, meta = self.etcd.get(key)
        self.assertEqual((value, meta.version, meta.key), (b"2", 2, key.encode()))
        self.assertEqual(meta.mod_revision, meta.create_revision + 1)
        self.assertEqual(self.etcd.get(key, serializable=True)[0], b"2")
        self.assertEqual(self.etcd.get(self.prefix + "none"), (None, None))

        delete_response = self.etcd.delete(key, prev_kv=True, return_response=True)
        self.assertEqual((delete_response.deleted, delete_response.prev_kvs[0].value), (1, b"2"))
        self.assertFalse(self.etcd.delete(key))

    def test_binary_key_and_value_round_trip(self):
        key = self.prefix.encode() + bytes(range(256))
        value = bytes(range(256)) * 400
        self.etcd.put(key, value)
        stored_value, meta = self.etcd.get(key)
        self.assertEqual((stored_value, meta.key), (value, key))

    def test_range_supports_sorting_and_keys_only(self):
        for n in range(20):
            self.etcd.put("%s%02d" % (self.prefix, n), str(99 - n))

        keys = [m.key for _, m in self.etcd.get_prefix(self.prefix, sort_order="descend")]
        self.assertEqual(len(keys), 20)
        self.assertEqual(keys, sorted(keys, reverse=True))

        values = [
            v
            for v, _ in self.etcd.get_prefix(self.prefix, sort_order="ascend", sort_target="value")
        ]
        self.assertEqual(values, sorted(values))

        subrange = list(self.etcd.get_range(self.prefix + "05", self.prefix + "08"))
        self.assertEqual([v for v, _ in subrange], [b"94", b"93", b"92"])
        keys_only = list(self.etcd.get_prefix(self.prefix, keys_only=True))
        self.assertEqual({v for v, _ in keys_only}, {b""})

        self.assertGreaterEqual(len(list(self.etcd.get_all())), 20)
        self.assertEqual(self.etcd.delete_prefix(self.prefix).deleted, 20)

    def test_transaction_runs_branch_selected_by_comparisons(self):
        ops = self.etcd.transactions
        key = self.prefix + "a"
        self.assertTrue(self.etcd.put_if_not_exists(key, "1"))
        self.assertFalse(self.etcd.put_if_not_exists(key, "2"))
        self.assertFalse(self.etcd.replace(key, "no", "3"))
        self.assertTrue(self.etcd.replace(key, "1", "3"))

        succeeded, responses = self.etcd.transaction(
            compare=[
                ops.value(key) == "3",
                ops.version(key) > 1,
                ops.create(key) > 0,
                ops.mod(key) != 0,
                ops.version(self.prefix + "none") == 0,
            ],
            success=[
                ops.put(self.prefix + "b", "x"),
                ops.get(self.prefix + "b"),
                ops.delete(key),
                # The nested comparison is evaluated before any of these operations runs.
                ops.txn([ops.version(key) > 0], [ops.put(self.prefix + "c", "y")], []),
            ],
            failure=[],
        )
        self.assertTrue(succeeded)
        self.assertEqual(responses[1][0][0], b"x")
        self.assertEqual(self.etcd.get(self.prefix + "c")[0], b"y")

        succeeded, responses = self.etcd.transaction(
            compare=[ops.version(key) > 0], success=[], failure=[ops.get(self.prefix + "b")]
        )
        self.assertFalse(succeeded)
        self.assertEqual(responses[0][0][0], b"x")

    def test_watch_delivers_events_with_previous_values(self):
        events, cancel = self.etcd.watch_prefix(self.prefix, prev_kv=True)
        self.etcd.put(self.prefix + "a", "1")
        self.etcd.put(self.prefix + "a", "2")
        self.etcd.delete(self.prefix + "a")

        create_event, update_event, delete_event = self.next_events(events, 3)
        self.assertIsInstance(create_event, PutEvent)
        self.assertEqual(
            (create_event.key, create_event.value), ((self.prefix + "a").encode(), b"1")
        )
        self.assertEqual((update_event.value, update_event.prev_value), (b"2", b"1"))
        self.assertIsInstance(delete_event, DeleteEvent)
        self.assertEqual(delete_event.prev_value, b"2")
        cancel()

    def test_watch_replays_history_from_start_revision(self):
        start_revision = self.revision() + 1
        for n in range(50):
            self.etcd.put(self.prefix + "a", str(n))

        events, cancel = self.etcd.watch(self.prefix + "a", start_revision=start_revision)
        history = self.next_events(events, 50)
        self.assertEqual([int(e.value) for e in history], list(range(50)))
        self.assertEqual(
            [e.mod_revision for e in history], list(range(start_revision, start_revision + 50))
        )
        cancel()

    def test_many_watches_share_one_stream(self):
        event_queue = queue.Queue()

        def record_events(n, response):
            for event in response.events:
                event_queue.put((n, event.value))

        watch_ids = [
            self.etcd.add_watch_callback(
                "%s%d" % (self.prefix, n),
                lambda response, n=n: record_events(n, response),
            )
            for n in range(30)
        ]

        for n in range(30):
            self.etcd.put("%s%d" % (self.prefix, n), str(n))
        received_events = {event_queue.get(timeout=TIMEOUT_SECS) for _ in range(30)}
        self.assertEqual(received_events, {(n, str(n).encode()) for n in range(30)})

        # Canceled watches receive nothing, so the next event comes from the new watch.
        for watch_id in watch_ids:
            self.etcd.cancel_watch(watch_id)
        self.etcd.put(self.prefix + "0", "after")
        self.etcd.add_watch_callback(self.prefix + "z", lambda r: event_queue.put("z"))
        self.etcd.put(self.prefix + "z", "")
        self.assertEqual(event_queue.get(timeout=TIMEOUT_SECS), "z")

    def test_watch_of_compacted_revision_fails(self):
        for n in range(3):
            self.etcd.put(self.prefix + "a", str(n))
        compact_revision = self.revision()
        self.etcd.compact(compact_revision, physical=True)

        responses = queue.Queue()
        self.etcd.add_watch_callback(
            self.prefix + "a", responses.put, start_revision=compact_revision - 1
        )
        error = responses.get(timeout=TIMEOUT_SECS)
        self.assertIsInstance(error, exceptions.RevisionCompactedError)
        self.assertEqual(error.compacted_revision, compact_revision)

    def test_lease_expires_only_after_renewals_stop(self):
        # The TTL is long enough to survive a machine stall between two renewals.
        lease = self.etcd.lease(6)
        self.etcd.put(self.prefix + "a", "1", lease=lease)
        self.assertEqual(self.etcd.get(self.prefix + "a")[1].lease_id, lease.id)
        self.assertEqual((lease.granted_ttl, lease.keys), (6, [(self.prefix + "a").encode()]))

        deadline = time.monotonic() + 7
        while time.monotonic() < deadline:
            time.sleep(0.1)
            self.assertEqual([response.TTL for response in lease.refresh()], [6])
        value, meta = self.etcd.get(self.prefix + "a")
        self.assertEqual(value, b"1", "renewals must keep the key beyond the TTL")

        events, cancel = self.etcd.watch(self.prefix + "a", start_revision=meta.mod_revision + 1)
        self.assertIsInstance(self.next_events(events, 1)[0], DeleteEvent)
        cancel()
        self.assertEqual(self.etcd.get_lease_info(lease.id).TTL, -1)

    def test_lease_revoke_deletes_keys(self):
        lease = self.etcd.lease(600, lease_id=77001)
        self.assertEqual(lease.id, 77001)
        self.etcd.put(self.prefix + "a", "1", lease=lease)
        lease.revoke()
        self.assertEqual(self.etcd.get(self.prefix + "a"), (None, None))

    def test_lock_excludes_concurrent_clients(self):
        name = self.prefix + "lock"
        acquisitions = []
        holders = 0
        max_holders = 0
        counter_lock = threading.Lock()

        def contend_for_lock(worker):
            nonlocal holders, max_holders
            with etcd3.client(host=HOST, port=int(PORT), timeout=TIMEOUT_SECS) as client:
                for _ in range(3):
                    lock = client.lock(name, ttl=600)
                    wait_for("the lock", lambda: lock.acquire(timeout=0))
                    with counter_lock:
                        holders += 1
                        max_holders = max(max_holders, holders)
                    acquisitions.append(worker)
                    with counter_lock:
                        holders -= 1
                    lock.release()

        threads = [threading.Thread(target=contend_for_lock, args=(n,)) for n in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(TIMEOUT_SECS)

        self.assertEqual((len(acquisitions), max_holders), (12, 1))

    def test_acquire_fails_while_lock_is_held(self):
        first_lock = self.etcd.lock(self.prefix + "l", ttl=600)
        second_lock = self.etcd.lock(self.prefix + "l", ttl=600)
        self.assertTrue(first_lock.acquire(timeout=TIMEOUT_SECS))
        self.assertTrue(first_lock.is_acquired())

        # Do not wait: the client's wait is incompatible with newer versions of its retry library.
        self.assertFalse(second_lock.acquire(timeout=0))

        first_lock.release()
        self.assertTrue(second_lock.acquire(timeout=TIMEOUT_SECS))
        second_lock.release()

    def test_cluster_and_maintenance_calls_succeed(self):
        status = self.etcd.status()
        self.assertRegex(status.version, r"^3\.\d+\.\d+$")
        self.assertGreater(status.db_size, 0)

        members = list(self.etcd.members)
        self.assertEqual([m.name for m in members], ["m1"])
        self.assertEqual(status.leader.id, members[0].id)

        self.assertIsInstance(self.etcd.hash(), int)
        self.etcd.defragment()
        file = io.BytesIO()
        self.etcd.snapshot(file)
        # A snapshot consists of whole pages followed by a SHA-256 hash.
        self.assertEqual(len(file.getvalue()) % 512, 32)

    def test_alarm_can_be_raised_and_disarmed(self):
        self.etcd.create_alarm()
        try:
            self.assertEqual(len(list(self.etcd.list_alarms())), 1)
        finally:
            self.etcd.disarm_alarm()

        self.assertEqual(list(self.etcd.list_alarms()), [])
        self.etcd.put(self.prefix + "a", "writable again")

    def test_invalid_requests_return_upstream_error_messages(self):
        with self.assertRaises(Exception) as raised:
            self.etcd.compact(self.revision() + 1000)
        self.assertIn("required revision is a future revision", str(raised.exception))

        with self.assertRaises(Exception) as raised:
            self.etcd.put("", "no key")
        self.assertIn("key is not provided", str(raised.exception))

        with self.assertRaises(Exception) as raised:
            self.etcd.put(self.prefix + "a", "1", lease=12345678)
        self.assertIn("requested lease not found", str(raised.exception))

        with self.assertRaises(Exception) as raised:
            self.etcd.put(self.prefix + "a", b"x" * 1_600_000)
        self.assertIn("request is too large", str(raised.exception))

        wait_for("a response after errors", lambda: self.etcd.get(self.prefix) == (None, None))


if __name__ == "__main__":
    unittest.main()
