"""Tests the member at TEST_ENDPOINT with the unmodified v2 client python-etcd.

Run by tests/end-to-end/python_client.rs, with the standard library's unittest.
"""

import os
import unittest

import etcd

HOST, PORT = os.environ["TEST_ENDPOINT"].split(":")
TIMEOUT_SECS = 240


class V2ClientTest(unittest.TestCase):
    def setUp(self):
        self.client = etcd.Client(host=HOST, port=int(PORT), read_timeout=TIMEOUT_SECS)
        self.addCleanup(self.client.http.clear)

    def test_write_read_and_delete_key(self):
        self.assertTrue(self.client.write("/key", "a b&ü").newKey)
        self.assertEqual(self.client.read("/key", quorum=True).value, "a b&ü")
        self.client.delete("/key")
        self.assertRaises(etcd.EtcdKeyNotFound, self.client.read, "/key")

    def test_compare_and_swap_checks_preconditions(self):
        write = self.client.write
        initial_write = write("/swap", "1", prevExist=False)
        self.assertRaises(etcd.EtcdAlreadyExist, write, "/swap", "2", prevExist=False)
        self.assertRaises(etcd.EtcdCompareFailed, write, "/swap", "2", prevValue="0")
        self.assertEqual(write("/swap", "2", prevIndex=initial_write.modifiedIndex).value, "2")

    def test_directory_keeps_order_and_requires_recursive_delete(self):
        for value in "abc":
            self.client.write("/queue", value, append=True)
        queue = self.client.read("/queue", recursive=True, sorted=True)
        self.assertEqual([node.value for node in queue.leaves], list("abc"))

        self.assertRaises(etcd.EtcdDirNotEmpty, self.client.delete, "/queue", dir=True)
        self.client.delete("/queue", recursive=True)
        self.assertNotIn("/queue", self.client)

    def test_watch_reports_key_expiry(self):
        index = self.client.write("/short", "1", ttl=1).modifiedIndex
        event = self.client.watch("/short", index=index + 1, timeout=TIMEOUT_SECS)
        self.assertEqual((event.action, event.key), ("expire", "/short"))

    def test_lock_is_exclusive_until_released(self):
        first_lock = etcd.Lock(self.client, "job")
        second_lock = etcd.Lock(self.client, "job")
        self.assertTrue(first_lock.acquire(blocking=False))
        self.assertFalse(second_lock.acquire(blocking=False))

        first_lock.release()
        self.assertTrue(second_lock.acquire(timeout=TIMEOUT_SECS))

    def test_member_list_contains_only_leader(self):
        self.assertEqual(self.client.machines, [f"http://{HOST}:{PORT}"])
        self.assertEqual([self.client.leader], list(self.client.members.values()))
