"""The worker processes of bench/blocking.py, each of which makes one blocking call at a time.

This script imports nothing from bench/, so it can run with the client of any checkout. Its
arguments are the store, its addresses, and the numbers of processes and keys. Each line of input
holds a call, a number of processes and a duration as JSON. The reply holds the calls per second,
and the processes' CPU seconds per call.
"""

from __future__ import annotations

import json
import multiprocessing
import random
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

import kvclient

VALUE_BYTES = 100
_VALUE = b"0" * VALUE_BYTES
_TIMEOUT_S = 30
_Calls = dict[str, Callable[[bytes], object]]


def _incremented(value: bytes | None) -> bytes:
    return b"%0*d" % (VALUE_BYTES, int(value or 0) + 1)


def _kvnode(where: str) -> _Calls:
    db = kvclient.Client(where, timeout=_TIMEOUT_S)
    return {
        "put": lambda key: db.put(key, _VALUE),
        "get": db.get,
        "modify": lambda key: db.modify(b"modified-" + key, _incremented),
    }


def _etcd(where: str) -> _Calls:
    import grpc  # noqa: PLC0415 -- gRPC must not be initialized before the fork
    from aetcd import rpc  # noqa: PLC0415

    balanced = [("grpc.lb_policy_name", "round_robin")]
    stub = rpc.KVStub(grpc.insecure_channel(f"ipv4:{where}", options=balanced))

    def modify(name: bytes) -> None:
        key, is_done = b"modified-" + name, False
        while not is_done:
            found = stub.Range(rpc.RangeRequest(key=key), timeout=_TIMEOUT_S).kvs
            value, revision = (found[0].value, found[0].mod_revision) if found else (None, 0)
            unchanged = rpc.Compare(key=key, target="MOD", result="EQUAL", mod_revision=revision)
            write = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=_incremented(value)))
            request = rpc.TxnRequest(compare=[unchanged], success=[write])
            is_done = stub.Txn(request, timeout=_TIMEOUT_S).succeeded

    return {
        "put": lambda key: stub.Put(rpc.PutRequest(key=key, value=_VALUE), timeout=_TIMEOUT_S),
        "get": lambda key: stub.Range(rpc.RangeRequest(key=key), timeout=_TIMEOUT_S).kvs[0].value,
        "modify": modify,
    }


def _work(orders: Connection, store: str, where: str, keys: list[bytes], share: slice) -> None:
    """Write a share of the keys, and then repeat each call that is ordered for its duration."""
    calls = {"kvnode": _kvnode, "etcd": _etcd}[store](where)
    chance = random.Random(share.start)
    for key in keys[share]:
        calls["put"](key)
        calls["modify"](key)
    orders.send(None)
    while True:
        name, until = orders.recv()
        call, count, began_cpu_s = calls[name], 0, time.process_time()
        while not count or time.monotonic() < until:
            call(chance.choice(keys))
            count += 1
        orders.send((count, time.process_time() - began_cpu_s))


def _serve(store: str, where: str, processes: int, key_count: int) -> None:
    keys = [b"key%d" % number for number in range(key_count)]
    context, workers = multiprocessing.get_context("fork"), []
    for number in range(processes):
        ours, theirs = context.Pipe()
        arguments = theirs, store, where, keys, slice(number, None, processes)
        context.Process(target=_work, args=arguments, daemon=True).start()
        theirs.close()
        workers.append(ours)
    print(json.dumps([worker.recv() for worker in workers]), flush=True)
    for line in sys.stdin:
        call, used, seconds = json.loads(line)
        began = time.monotonic()
        for worker in workers[:used]:
            worker.send((call, began + seconds))
        count, cpu_s = map(sum, zip(*(worker.recv() for worker in workers[:used]), strict=True))
        print(json.dumps([count / (time.monotonic() - began), cpu_s / count]), flush=True)


if __name__ == "__main__":
    _serve(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
