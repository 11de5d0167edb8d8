"""The v2 client python-etcd, unmodified, against the member at INTEROP_ENDPOINT.

Run by tests/interop/python_client.rs, with the standard library's unittest.
"""

import os
import unittest

import etcd

HOST, PORT = os.environ["INTEROP_ENDPOINT"].split(":")
TIMEOUT = 240


class Client(unittest.TestCase):
    def setUp(self):
        self.client = etcd.Client(host=HOST, port=int(PORT), read_timeout=TIMEOUT)
        self.addCleanup(self.client.http.clear)

    def test_keys(self):
        self.assertTrue(self.client.write("/key", "a b&ü").newKey)
        self.assertEqual(self.client.read("/key", quorum=True).value, "a b&ü")
        self.client.delete("/key")
        self.assertRaises(etcd.EtcdKeyNotFound, self.client.read, "/key")

    def test_compare_and_swap(self):
        write = self.client.write
        first = write("/swap", "1", prevExist=False)
        self.assertRaises(etcd.EtcdAlreadyExist, write, "/swap", "2", prevExist=False)
        self.assertRaises(etcd.EtcdCompareFailed, write, "/swap", "2", prevValue="0")
        self.assertEqual(write("/swap", "2", prevIndex=first.modifiedIndex).value, "2")

    def test_directories(self):
        for value in "abc":
            self.client.write("/queue", value, append=True)
        queue = self.client.read("/queue", recursive=True, sorted=True)
        self.assertEqual([node.value for node in queue.leaves], list("abc"))
        self.assertRaises(etcd.EtcdDirNotEmpty, self.client.delete, "/queue", dir=True)
        self.client.delete("/queue", recursive=True)
        self.assertNotIn("/queue", self.client)

    def test_a_watch_sees_a_key_expire(self):
        index = self.client.write("/short", "1", ttl=1).modifiedIndex
        event = self.client.watch("/short", index=index + 1, timeout=TIMEOUT)
        self.assertEqual((event.action, event.key), ("expire", "/short"))

    def test_locks(self):
        first, second = etcd.Lock(self.client, "job"), etcd.Lock(self.client, "job")
        self.assertTrue(first.acquire(blocking=False))
        self.assertFalse(second.acquire(blocking=False))
        first.release()
        self.assertTrue(second.acquire(timeout=TIMEOUT))

    def test_members(self):
        self.assertEqual(self.client.machines, [f"http://{HOST}:{PORT}"])
        self.assertEqual([self.client.leader], list(self.client.members.values()))
