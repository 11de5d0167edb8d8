"""Uses a cluster through the client etcd3, and reports what it sees.

tests/end-to-end/client_faults/session.rs describes the arguments and the output.
"""

import itertools
import os
import sys
import threading
import time

import etcd3
import grpc

LEASE_TTL_SECONDS = 24
DEADLINES_SECONDS = (2, 20)

NAME, ENDPOINTS, *PASSWORD = sys.argv[1:]


def report(line):
    # A single write keeps the lines of different threads apart.
    os.write(1, (line.replace("\n", " ") + "\n").encode())


def describe(error):
    # The library replaces some statuses with exceptions of its own.
    cause = error.__context__ or error
    if isinstance(cause, grpc.RpcError):
        return f"{cause.code().name}: {cause.details()}"
    return type(error).__name__


def connect(deadline):
    # The library takes a single host, but gRPC accepts a list of addresses in its place.
    host, port = f"ipv4:{ENDPOINTS}".rsplit(":", 1)
    credentials = {"user": "root", "password": PASSWORD[0]} if PASSWORD else {}
    client = etcd3.client(host=host, port=port, timeout=max(DEADLINES_SECONDS), **credentials)
    client.timeout = deadline
    # gRPC refuses call credentials without TLS. The library also sends the token as metadata.
    client.call_credentials = None
    client.watcher._credentials = None
    return client


def repeat(call, pause_seconds, send):
    def run():
        for count in itertools.count():
            try:
                send(count)
                report(f"succeeded {call}")
            except (etcd3.Etcd3Exception, grpc.RpcError) as error:
                report(f"failed {describe(error)}")
            time.sleep(pause_seconds)

    threading.Thread(target=run).start()


def hold_lease_and_lock(client):
    lease = client.lease(LEASE_TTL_SECONDS)
    client.put(f"held/{NAME}/lease", "", lease=lease)
    lock = client.lock(NAME, ttl=LEASE_TTL_SECONDS)
    lock.key = f"held/{NAME}/lock"
    assert lock.acquire(timeout=0)

    repeat("renew", LEASE_TTL_SECONDS / 6, lambda _: lease.refresh())
    repeat("renew-lock", LEASE_TTL_SECONDS / 6, lambda _: lock.refresh())


def watch(client, key):
    def handle(response):
        if isinstance(response, Exception):
            report(f"ended watch of {key}: {describe(response)}")
            return
        if not response.events:
            report(f"noticed a response without events for {key}")
        for event in response.events:
            report(f"event {key} {event.version}")

    client.add_watch_callback(key, handle)
    report(f"watching {key}")


def start_requests(deadline):
    client = connect(deadline)
    repeat("put", 1, lambda count: client.put(f"writes/{NAME}/{deadline}-{count}", ""))
    repeat("get", 1, lambda _: client.get("busy"))


def main():
    client = connect(max(DEADLINES_SECONDS))
    hold_lease_and_lock(client)
    watch(client, "busy")
    watch(client, "quiet")
    for deadline in DEADLINES_SECONDS:
        start_requests(deadline)
    report("ready")
    threading.Event().wait()


main()
