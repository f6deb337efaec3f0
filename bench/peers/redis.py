"""Runs Debian's Redis Cluster in the layout of three machines, and adapts redis-py.

Three masters share the keys, each with two replicas. Machine i runs master i and one replica of
each other master, so there are nine processes.

The synced setting uses `appendfsync always`, and sends `WAIT 1` on the same connection after each
write. The master has then synced the write and one replica has received it. This is weaker than a
quorum: the replica acknowledges before it syncs (WAITAOF needs Redis 7.2), and the write is lost if
the other replica becomes master. The default setting has no append-only file and no WAIT.

Reads go only to the master. A read-modify-write is a GET and a SET, so it silently overwrites
concurrent writes.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from redis.asyncio import RedisCluster
from redis.asyncio.cluster import ClusterNode
from redis.exceptions import RedisError

from bench.peers.adapter import Peer
from bench.peers.processes import Processes, is_listening, processes, program
from bench.target import BenchError, Target, Wanted
from kvnode.bench.store import TIMEOUT_S, Options

MACHINES = 3
_SLOTS = 16384
_NODE_TIMEOUT_MS = 5000
"""The value from the Redis Cluster tutorial. With the default of 15 s, a failover took 23 s."""
_CONNECTIONS = 4096
"""The connection limit per node. Each write that is blocked in WAIT needs its own connection."""
_WAIT_MS = int(TIMEOUT_S * 1000)


class NotReplicated(Exception):
    """WAIT timed out before a replica received the write."""


@contextmanager
def started(wanted: Wanted) -> Iterator[Target]:
    """Run three masters with two replicas each, or raise BenchError."""
    server = program("redis-server", "redis-server")
    durable = ("--appendonly", "yes", "--appendfsync", "always") if wanted.is_synced else ()
    with processes("redis", wanted.parent) as running:
        ports, buses = running.ports(MACHINES * MACHINES), running.ports(MACHINES * MACHINES)
        for place, (port, bus) in enumerate(zip(ports, buses, strict=True)):
            _start(running, server, place, port, ("--cluster-port", str(bus), *durable))
        running.wait("redis to listen", lambda: all(is_listening("127.0.0.1", p) for p in ports))
        _join(running, ports, buses)
        yield Target(
            name="redis",
            where=",".join(f"127.0.0.1:{port}" for port in ports[:MACHINES]),
            pids=running.pids,
            adapter="bench.peers.redis:connect",
            options={"replicas": 1 if wanted.is_synced else 0},
            generator="bench.peers.own_redis:RedisBenchmark",
            victim=lambda: _machine(running, 0),
            notes=(
                "with WAIT 1 the master has synced a write and one replica has received it, "
                "but a failover can still lose it; reads go only to the master"
                if wanted.is_synced
                else "writes are acknowledged before they are synced or replicated",
                (
                    f"cluster-node-timeout is {_NODE_TIMEOUT_MS / 1000:.0f} s instead of the "
                    "default 15 s"
                ),
            ),
        )


def _start(running: Processes, server: str, place: int, port: int, more: Sequence[str]) -> None:
    name = _name(place)
    (running.folder / name).mkdir()
    running.start(
        name,
        [
            *(server, "--port", str(port), "--bind", "127.0.0.1", "--dir", name),
            *("--cluster-enabled", "yes", "--save", "", *more),
            *("--cluster-node-timeout", str(_NODE_TIMEOUT_MS)),
        ],
    )


def _name(place: int) -> str:
    """Name a process: redis1 to redis3 are masters, redis2-of-1 replicates redis1 on machine 2."""
    if place < MACHINES:
        return f"redis{place + 1}"
    master, machine = _replica(place)
    return f"redis{machine + 1}-of-{master + 1}"


def _replica(place: int) -> tuple[int, int]:
    """Return the indexes of a replica's master and of its machine."""
    master, which = divmod(place - MACHINES, MACHINES - 1)
    return master, (master + 1 + which) % MACHINES


def _machine(running: Processes, machine: int) -> list[int]:
    """Return the processes of a machine."""
    return [pid for name, pid in running.pids.items() if name.startswith(f"redis{machine + 1}")]


def _join(running: Processes, ports: Sequence[int], buses: Sequence[int]) -> None:
    for port, bus in zip(ports[1:], buses[1:], strict=True):
        _cli(ports[0], "CLUSTER", "MEET", "127.0.0.1", str(port), str(bus))
    for number, port in enumerate(ports[:MACHINES]):
        first, last = number * _SLOTS // MACHINES, (number + 1) * _SLOTS // MACHINES - 1
        _cli(port, "CLUSTER", "ADDSLOTSRANGE", str(first), str(last))
    running.wait(
        "the redis nodes to see each other", lambda: all(_knows_all(port) for port in ports)
    )
    for place in range(MACHINES, len(ports)):
        master = _cli(ports[_replica(place)[0]], "CLUSTER", "MYID")
        _cli(ports[place], "CLUSTER", "REPLICATE", master)
    running.wait("redis replication to start", lambda: all(_is_whole(port) for port in ports))


def _knows_all(port: int) -> bool:
    told = _cli(port, "CLUSTER", "NODES").splitlines()
    return len(told) == MACHINES * MACHINES and not any("handshake" in line for line in told)


def _is_whole(port: int) -> bool:
    info = _info(_cli(port, "CLUSTER", "INFO"))
    mine = _info(_cli(port, "INFO", "replication"))
    joined = mine.get("connected_slaves") == str(MACHINES - 1)
    joined |= mine.get("master_link_status") == "up"
    # Roles spread by gossip. Until they have, a node considers some replicas to be masters.
    replicas = _cli(port, "CLUSTER", "NODES").count("slave ")
    return info.get("cluster_state") == "ok" and joined and replicas == MACHINES * (MACHINES - 1)


def _info(text: str) -> Mapping[str, str]:
    return dict(line.strip().split(":", 1) for line in text.splitlines() if ":" in line)


def _cli(port: int, *words: str) -> str:
    command = [program("redis-cli", "redis-tools"), "-p", str(port), *words]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    if said.startswith(("ERR", "Could not")):
        raise BenchError(f"redis-cli {' '.join(words)}: {said}")
    return said


class Redis(Peer):
    """The adapter for Redis Cluster, using redis-py, and hiredis if it is installed."""

    failures: tuple[type[Exception], ...] = (RedisError, NotReplicated, OSError, TimeoutError)

    def __init__(self, db: RedisCluster, replicas: int) -> None:
        """Wrap a client. A write succeeds once `replicas` replicas have received it."""
        self._db, self._replicas = db, replicas

    async def put(self, key: bytes, value: bytes, /) -> None:
        """Set a key and wait for the configured number of replicas."""
        if not self._replicas:
            await self._db.set(key, value)
            return
        # WAIT covers only the writes of its own connection, and a pipeline uses one connection per
        # node.
        pipeline = self._db.pipeline()
        pipeline.execute_command("SET", key, value)
        node = self._db.get_node_from_key(key.decode())
        pipeline.execute_command("WAIT", self._replicas, _WAIT_MS, target_nodes=[node])
        _, reached = await pipeline.execute()
        if reached < self._replicas:
            raise NotReplicated

    async def get(self, key: bytes, /) -> bytes | None:
        """Return the master's value of a key."""
        found: bytes | None = await self._db.get(key)
        return found

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Get a key and then set it. Detecting conflicts would need WATCH and a dedicated
        connection.
        """
        found = await self.get(key)
        await self.put(key, value)
        return found is not None

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read the keys with one pipeline per master."""
        pipeline = self._db.pipeline()
        for key in keys:
            pipeline.get(key)
        found: list[bytes | None] = await pipeline.execute()
        return found

    async def close(self) -> None:
        """Disconnect."""
        await self._db.aclose()


async def connect(where: str, options: Options) -> Redis:
    """Return a client of the cluster that has these masters; `replicas` is an option."""
    nodes = [ClusterNode(*address.split(":")) for address in where.split(",")]
    db = RedisCluster(startup_nodes=nodes, socket_timeout=TIMEOUT_S, max_connections=_CONNECTIONS)
    await db.initialize()
    return Redis(db, int(options.get("replicas", 0)))
