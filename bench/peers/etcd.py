"""Runs Debian's etcd with three members, and adapts the asyncio client aetcd.

The client uses one gRPC channel that balances over all three members, without TLS or
authentication. Reads are linearizable, which is the default. etcd always syncs a write on a
majority before acknowledging it. A read-modify-write is a transaction conditional on the revision
that was read, retried until it succeeds.
"""

from __future__ import annotations

import urllib.request
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager

import aetcd
import grpc

from bench.peers.adapter import Peer, Versioned
from bench.peers.processes import Processes, processes, program
from bench.target import Target, Wanted
from kvnode.bench.store import TIMEOUT_S, Options

MEMBERS = 3
_QUOTA_BYTES = 8 << 30


@contextmanager
def started(wanted: Wanted) -> Iterator[Target]:
    """Run a three-member cluster, or raise BenchError. `wanted.is_synced` has no effect."""
    server = program("etcd", "etcd-server")
    with processes("etcd", wanted.parent) as running:
        clients, peers = running.ports(MEMBERS), running.ports(MEMBERS)
        commands = ([server, *_flags(number, clients, peers)] for number in range(MEMBERS))
        running.start_each("etcd", commands)
        running.wait("etcd to elect a leader", lambda: _leader(clients) is not None)
        yield Target(
            name="etcd",
            where=",".join(f"127.0.0.1:{port}" for port in clients),
            pids=running.pids,
            adapter="bench.peers.etcd:connect",
            generator="bench.peers.own_etcd:EtcdBenchmark",
            victim=lambda: _leaders_pid(running, clients),
            notes=("reads are linearizable; every write is synced by a majority",),
        )


def _flags(number: int, clients: Sequence[int], peers: Sequence[int]) -> list[str]:
    members = (f"etcd{i + 1}=http://127.0.0.1:{port}" for i, port in enumerate(peers))
    client = f"http://127.0.0.1:{clients[number]}"
    peer = f"http://127.0.0.1:{peers[number]}"
    return [
        *("--name", f"etcd{number + 1}", "--data-dir", f"etcd{number + 1}"),
        *("--listen-client-urls", client, "--advertise-client-urls", client),
        *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        *("--initial-cluster", ",".join(members), "--initial-cluster-state", "new"),
        # etcd keeps every revision until it is compacted, so leave room for a whole run.
        *("--quota-backend-bytes", str(_QUOTA_BYTES), "--log-level", "error"),
    ]


def _leader(clients: Sequence[int]) -> int | None:
    """Return the index of the leader, or None if there is no leader."""
    for number, port in enumerate(clients):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=1.0) as told:
                if b"\netcd_server_is_leader 1\n" in told.read():
                    return number
        except OSError:  # The member is not up yet.
            continue
    return None


def _leaders_pid(running: Processes, clients: Sequence[int]) -> list[int]:
    leader = _leader(clients)
    return [[*running.pids.values()][leader or 0]]


class Etcd(Peer):
    """The adapter for etcd, using aetcd."""

    failures: tuple[type[Exception], ...] = (aetcd.ClientError, grpc.RpcError, TimeoutError)

    def __init__(self, db: aetcd.Client) -> None:
        """Wrap a connected client."""
        self._db = db

    async def put(self, key: bytes, value: bytes, /) -> None:
        """Set a key, synced by a majority."""
        await self._db.put(key, value)

    async def get(self, key: bytes, /) -> bytes | None:
        """Return a key's value, linearizably."""
        found = await self._db.get(key)
        return None if found is None else found.value

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Read a key and write it if its revision is unchanged. Retry until that succeeds."""
        has = self._db.transactions
        while (found := await self._db.get(key)) is not None:
            done, _ = await self._db.transaction(
                compare=[has.mod(key) == found.mod_revision],
                success=[has.put(key, value)],
                failure=[],
            )
            if done:
                return True
        return False

    async def create(self, key: bytes, value: bytes) -> None:
        """Set a key that does not exist yet."""
        await self._db.put(key, value)

    async def read(self, key: bytes) -> Versioned:
        """Return a key's value and revision, linearizably."""
        found = await self._db.get(key)
        return Versioned(found.value, found.mod_revision)

    async def swap(self, key: bytes, expected: Versioned, value: bytes) -> tuple[bool, Versioned]:
        """Set a key if its revision is unchanged, and otherwise read it, in one transaction."""
        has = self._db.transactions
        is_done, (response,) = await self._db.transaction(
            compare=[has.mod(key) == expected.version],
            success=[has.put(key, value)],
            failure=[has.get(key)],
        )
        if is_done:
            return True, Versioned(value, response.response_put.header.revision)
        ((current, found),) = response
        return False, Versioned(current, found.mod_revision)

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read the keys in one transaction. By default etcd allows up to 128."""
        has = self._db.transactions
        _, found = await self._db.transaction(
            compare=[], success=[has.get(key) for key in keys], failure=[]
        )
        return [one[0][0] if one else None for one in found]

    async def watch(self, prefix: bytes) -> AsyncIterator[bytes]:
        """Start to watch a prefix, and return an iterator of the keys that change."""
        events = await self._db.watch_prefix(prefix)
        return (event.kv.key async for event in events)

    async def close(self) -> None:
        """Disconnect."""
        await self._db.close()


async def connect(where: str, _options: Options) -> Etcd:
    """Return a client of the etcd cluster whose members are at "host:port,..."."""
    # aetcd builds its target as "host:port", which can be made to form a gRPC address list.
    others, _, port = where.rpartition(":")
    balanced = {"grpc.lb_policy_name": "round_robin"}
    db = aetcd.Client(f"ipv4:{others}", int(port), timeout=int(TIMEOUT_S), options=balanced)
    await db.connect()
    return Etcd(db)
