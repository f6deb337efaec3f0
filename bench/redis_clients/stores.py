"""Starts kvnode or Redis Sentinel in the layout of three machines, and fails one at a time."""

from __future__ import annotations

import os
import secrets
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from bench.peers.processes import Processes, processes, program
from bench.redis_clients.scenario import HOST
from kvclient import Right
from kvclient.testing import Cluster
from kvclient.testing.files import CERTS
from kvclient.testing.ports import Ports

MACHINES = 3
SERVICE = "mymaster"


class Kvnode:
    """Three nodes with the default settings. Each fails in turn."""

    def __init__(self, cluster: Cluster, login: dict[str, str] | None = None) -> None:
        self._cluster = cluster
        self.ports = [cluster.node(name).port for name in cluster.ids]
        self.login = login

    def choose_victim(self, turn: int) -> int:
        """Return the next node. Sentinel clients follow, because they try the nodes in order."""
        return turn % MACHINES

    def first_replica(self, key: str) -> int:
        """Return the first node in a key's preference list."""
        return self._cluster.ids.index(self._cluster.replicas_of(key)[0])

    def send(self, machine: int, number: signal.Signals) -> None:
        """Signal a node."""
        self._cluster.kill(self._cluster.ids[machine], signal=number)

    def restart(self, machine: int) -> None:
        """Start a node, and wait until all nodes are connected."""
        self._cluster.start(self._cluster.ids[machine])
        self._cluster.wait_linked(timeout_s=120)


@contextmanager
def kvnode(*, is_secured: bool = False) -> Iterator[Kvnode]:
    """Run kvnode. If it is secured, clients use TLS and a user with rights to one keyspace."""
    with Cluster(MACHINES, links=False, is_secured=is_secured) as cluster:
        login = None
        if is_secured:
            password, ca = secrets.token_hex(8), cluster.directory / CERTS / "ca.crt"
            rights = [Right("read", "default"), Right("write", "default")]
            with cluster.client(timeout=60) as db:
                db.create_user("shop", password=password, rights=rights)
            login = {"username": "shop", "password": password, "ca": str(ca)}
        yield Kvnode(cluster, login)


class RedisSentinel:
    """A primary and two replicas that sync every write, and a sentinel on each machine."""

    login: dict[str, str] | None = None

    def __init__(self, running: Processes, ports: list[int], down_after_ms: int) -> None:
        self._running = running
        self._servers, self.ports = ports[:MACHINES], ports[MACHINES:]
        self._program = program("redis-server", "redis-server")
        for machine in range(MACHINES):
            folder = running.folder / str(machine)
            folder.mkdir()
            common = f'bind {HOST}\ndir "{folder}"\n'
            (folder / "redis.conf").write_text(
                f'{common}port {self._servers[machine]}\nsave ""\n'
                "appendonly yes\nappendfsync always\nrepl-diskless-sync-delay 0\n"
                + (f"replicaof {HOST} {self._servers[0]}\n" if machine else "")
            )
            (folder / "sentinel.conf").write_text(
                f"{common}port {self.ports[machine]}\n"
                f"sentinel monitor {SERVICE} {HOST} {self._servers[0]} 2\n"
                f"sentinel down-after-milliseconds {SERVICE} {down_after_ms}\n"
                f"sentinel failover-timeout {SERVICE} {5 * down_after_ms}\n"
            )
            self._start(machine, "redis")
        # A sentinel that starts before the replicas would find them only ten seconds later.
        running.wait("redis replication to start", lambda: self._is_replicated(self._servers[0]))
        for machine in range(MACHINES):
            self._start(machine, "sentinel")
        running.wait("the sentinels to agree", self._is_whole)

    def choose_victim(self, turn: int) -> int:
        """Return the primary's machine."""
        return self._servers.index(self._primary(self.ports[turn % MACHINES]))

    def send(self, machine: int, number: signal.Signals) -> None:
        """Signal a server and its sentinel."""
        names = [f"{kind}{machine}" for kind in ("redis", "sentinel")]
        for name in names:
            os.kill(self._running.pids[name], number)
        for name in names if number != signal.SIGSTOP else ():
            self._running.wait_exited(name)

    def restart(self, machine: int) -> None:
        """Start a server as a replica of the new primary, and then its sentinel.

        With its old configuration the server would be a second primary for some seconds, and would
        lose the writes of any client that reached it.
        """
        primary = self._primary(self.ports[(machine + 1) % MACHINES])
        if primary != self._servers[machine]:
            with (self._running.folder / str(machine) / "redis.conf").open("a") as settings:
                settings.write(f"\nreplicaof {HOST} {primary}\n")
        self._start(machine, "redis")
        self._start(machine, "sentinel")
        self._running.wait("the sentinels to agree", self._is_whole)

    def _start(self, machine: int, kind: str) -> None:
        command = [self._program, str(self._running.folder / str(machine) / f"{kind}.conf")]
        self._running.start(f"{kind}{machine}", command + ["--sentinel"] * (kind == "sentinel"))

    def _primary(self, sentinel: int) -> int:
        with _client(sentinel) as client:
            return int(client.sentinel_master(SERVICE)["port"])

    def _is_replicated(self, primary: int) -> bool:
        try:
            with _client(primary) as client:
                info = client.info("replication")
        except redis.RedisError:
            return False
        states = [info.get(f"slave{place}", {}).get("state") for place in range(MACHINES - 1)]
        return states == ["online"] * (MACHINES - 1)

    def _is_whole(self) -> bool:
        """Return whether every sentinel sees the same primary, and all other processes as up."""
        primaries = set()
        for port in self.ports:
            try:
                with _client(port) as client:
                    primary = client.sentinel_master(SERVICE)
                    others = client.sentinel_slaves(SERVICE) + client.sentinel_sentinels(SERVICE)
            except redis.RedisError:
                return False
            flags = sorted(each["flags"] for each in (primary, *others))
            if flags != ["master", "sentinel", "sentinel", "slave", "slave"]:
                return False
            primaries.add(primary["port"])
        return len(primaries) == 1 and self._is_replicated(primaries.pop())


@contextmanager
def redis_sentinel(down_after_ms: int) -> Iterator[RedisSentinel]:
    """Run Redis Sentinel, which suspects a primary after `down_after_ms`."""
    ports = Ports(2 * MACHINES)
    try:
        with processes("sentinel", None) as running:
            yield RedisSentinel(running, list(ports.numbers), down_after_ms)
    finally:
        ports.close()


def _client(port: int) -> Any:
    return redis.Redis(HOST, port, protocol=2, retry=Retry(NoBackoff(), 0))
