"""Restarts each node on a new address, replaces each disk, and moves the cluster to other subnets.

Python clients and a Redis client behind HAProxy work meanwhile. The drill fails if a call fails, a
read is stale, or a value is lost. It needs root, dnsmasq and HAProxy.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

import kvclient
from tests.drill.network import ISOLATED, PROXY_NAME, PROXY_PORT, SUBNETS, Network
from tests.drill.orchestrator import NODES, Orchestrator
from tests.support.processes.nodes import until

VALUE_BYTES = 20_000
_BATCH = 50
_BEGAN = time.monotonic()


def report(text: str) -> None:
    print(f"{time.monotonic() - _BEGAN:6.1f} s  {text}", flush=True)


def value_of(key: str, version: int) -> bytes:
    return random.Random(f"{key} {version}").randbytes(VALUE_BYTES)


class Workload:
    """The acknowledged version of each key, and the loops that write and check them."""

    def __init__(self, megabytes: int) -> None:
        self.versions = {f"key:{number}": 0 for number in range(megabytes * 10**6 // VALUE_BYTES)}
        self.is_over = threading.Event()

    def batches(self):
        keys = [*self.versions]
        for at in range(0, len(keys), _BATCH):
            yield {key: value_of(key, self.versions[key]) for key in keys[at : at + _BATCH]}

    def run(self, keys: list[str], put, get) -> int:
        """Write and read keys until the end, and return the number of calls."""
        choose, calls = random.Random(keys[0]).choice, 0
        while not self.is_over.wait(0.02):
            key = choose(keys)
            self.versions[key] += 1
            put(key, value_of(key, self.versions[key]))
            key = choose(keys)
            assert get(key) == value_of(key, self.versions[key]), f"{key} is stale or lost"
            calls += 2
        return calls

    def check(self, db: kvclient.Client) -> None:
        for batch in self.batches():
            assert db.get_many(batch) == [*batch.values()], f"a value is lost among {[*batch]}"
        report(f"all {len(self.versions):,} values are intact")


def connect(cluster: Orchestrator) -> kvclient.Client:
    login = {"tls": str(cluster.certs), "user": "admin"} if cluster.certs else {}
    return kvclient.Client(cluster.seeds, **login)


def connect_to_proxy(cluster: Orchestrator) -> redis.Redis:
    """Return a Redis client that reconnects when the node behind the proxy goes away."""
    files = {"ssl_ca_certs": "ca.crt", "ssl_certfile": "admin.crt", "ssl_keyfile": "admin.key"}
    tls = {name: str(cluster.certs / file) for name, file in files.items()} if cluster.certs else {}
    retry = Retry(ConstantBackoff(0.2), 50)
    return redis.Redis(PROXY_NAME, PROXY_PORT, socket_timeout=10, retry=retry, ssl=bool(tls), **tls)


def operate_one_by_one(cluster: Orchestrator) -> None:
    for node in NODES:
        cluster.reschedule((node,), SUBNETS[0])
        cluster.start(node)
        report(f"{node} is ready on {cluster.network.addresses[node]}")
    for node in NODES:
        cluster.lose_disk(node)
        cluster.start(node)
        report(f"{node} is ready on a new disk")


def cut_off_one_node(cluster: Orchestrator) -> None:
    """Check that the proxy stops using a node that runs, but cannot reach its peers."""
    node, log = NODES[0], cluster.network.directory / "haproxy.log"

    def is_in_use() -> bool:
        states = re.findall(rf"Server available/{node} is (UP|DOWN)", log.read_text())
        return states[-1:] != ["DOWN"]

    until(is_in_use, what=f"the proxy's use of {node}")
    with cluster.network.cut_off(node):
        until(lambda: not is_in_use(), what=f"the proxy's removal of {node}")
        for _ in range(2 * len(NODES)):
            with connect_to_proxy(cluster) as proxy:
                proxy.set("cut off", node)
    until(is_in_use, what=f"the return of {node}")
    report(f"the proxy avoided {node} while it was cut off")


def reaches_all(db: kvclient.Client) -> bool:
    with suppress(kvclient.KVError):
        return all(db.status().values())
    return False


def drill(cluster: Orchestrator, workload: Workload) -> None:
    network = cluster.network
    for node in NODES:
        network.new_machine(node, SUBNETS[0])
    cluster.configure({node: f"{node}.kv.test" for node in NODES})
    cluster.start(*NODES)
    network.start_proxy(cluster.certs and cluster.certs / "ca.crt")
    with connect(cluster) as one, connect(cluster) as other, connect(cluster) as idle:
        one.create_keyspace("carts")
        first_number = one.next_number("sequence")
        for batch in workload.batches():
            one.put_many(batch, timeout=60)
        report("the values are loaded")
        # Most keys are left alone, because a write or a read would repair them.
        keys, proxy = [*workload.versions], connect_to_proxy(cluster)
        calls = ((one.put, one.get), (other.put, other.get), (proxy.set, proxy.get))
        with ThreadPoolExecutor(len(calls)) as pool:
            loops = [pool.submit(workload.run, keys[at::10], *x) for at, x in enumerate(calls)]
            try:
                operate_one_by_one(cluster)
            finally:
                workload.is_over.set()
        report(f"{sum(loop.result() for loop in loops):,} calls succeeded, and none failed")
        cut_off_one_node(cluster)
        cluster.reschedule(NODES, SUBNETS[1])
        cluster.start(*NODES)
        report("the cluster is ready in another subnet, under the same names")
        until(lambda: reaches_all(idle), what="the idle client's reconnection")
        workload.check(idle)
    cluster.reschedule(NODES, SUBNETS[2])
    cluster.configure(network.addresses)
    cluster.start(*NODES)
    report("the cluster is ready in a third subnet, with new addresses in cluster.toml")
    with connect(cluster) as db:
        workload.check(db)
        assert db.next_number("sequence") > first_number
    cluster.stop(*NODES)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.drill", description=__doc__)
    parser.add_argument("directory", type=Path, help="a new directory for the data and the logs")
    parser.add_argument("--tls", action="store_true")
    parser.add_argument("--megabytes", type=int, default=400)
    parser.add_argument("--dns-cache", type=int, default=30, metavar="SECONDS")
    parser.add_argument("--partitions", type=int, default=256)
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.isolated:
        os.execvp(ISOLATED[0], [*ISOLATED, sys.executable, *sys.orig_argv[1:], "--isolated"])
    options.directory.mkdir(parents=True)
    network = Network(options.directory.absolute(), options.dns_cache)
    cluster = Orchestrator(network, is_secured=options.tls, partitions=options.partitions)
    drill(cluster, Workload(options.megabytes))


if __name__ == "__main__":
    main()
