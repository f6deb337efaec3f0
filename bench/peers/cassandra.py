"""Runs Apache Cassandra 5 with three nodes, and adapts its Python driver.

Maven downloads cassandra-all and its dependencies into the user's cache on first use. Debian's JDK
17 runs the nodes, each on its own loopback address, with the JVM options of Cassandra's own
scripts.

One table maps a blob to a blob, and another stores collections as partitions with a clustering
column. Both have three replicas, and are read and written at QUORUM with token-aware prepared
statements. The synced setting uses `commitlog_sync: batch`. The default is `periodic`, which
acknowledges a write up to 10 s before it is synced.

A read-modify-write is a plain read and a write, so it silently overwrites concurrent writes.
Detecting those takes a lightweight transaction, which `swap` measures. The nodes use Paxos v2,
which needs fewer round trips than the default, v1.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cassandra import ConsistencyLevel, DriverException, OperationTimedOut
from cassandra.cluster import (
    EXEC_PROFILE_DEFAULT,
    Cluster,
    ExecutionProfile,
    NoHostAvailable,
    Session,
)
from cassandra.policies import DCAwareRoundRobinPolicy, TokenAwarePolicy
from cassandra.protocol import ErrorMessage
from cassandra.query import SimpleStatement

from bench.peers.adapter import Peer, Versioned
from bench.peers.processes import Processes, cache, is_listening, processes, program
from bench.target import BenchError, Target, Wanted
from kvnode.bench.store import TIMEOUT_S, Options

VERSION = "5.0.9"
HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
PORT, PEER_PORT = 19042, 17000
HEAP = "1G"
_TOKENS = 16
_SETTLE_S = 30.0
"""The warm-up time, for the JVM to compile the hot code paths."""
_MAIN = "org.apache.cassandra.service.CassandraDaemon"
_POM = """<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>
<groupId>bench</groupId><artifactId>peers</artifactId><version>1</version><dependencies><dependency>
<groupId>org.apache.cassandra</groupId><artifactId>cassandra-all</artifactId>
<version>{version}</version></dependency></dependencies></project>
"""
_CONFIG = """
cluster_name: bench
num_tokens: {count}
initial_token: {tokens}
partitioner: org.apache.cassandra.dht.Murmur3Partitioner
endpoint_snitch: SimpleSnitch
listen_address: {host}
rpc_address: {host}
storage_port: {peer_port}
native_transport_port: {port}
auto_bootstrap: false
paxos_variant: v2
data_file_directories: [{folder}/data]
commitlog_directory: {folder}/commitlog
saved_caches_directory: {folder}/caches
hints_directory: {folder}/hints
{sync}
seed_provider:
  - class_name: org.apache.cassandra.locator.SimpleSeedProvider
    parameters: [{{seeds: "{seeds}"}}]
"""
_SYNCED = "commitlog_sync: batch"
_DEFAULT = "commitlog_sync: periodic\ncommitlog_sync_period: 10000ms"
_LOGGING = """<configuration><appender name="out" class="ch.qos.logback.core.ConsoleAppender">
<encoder><pattern>%-5level %msg%n</pattern></encoder></appender>
<root level="WARN"><appender-ref ref="out"/></root></configuration>
"""
_EXPORTS = (
    *("java.base/jdk.internal.misc", "java.management/com.sun.jmx.remote.security"),
    *("java.rmi/sun.rmi.registry", "java.rmi/sun.rmi.server", "java.sql/java.sql"),
    *("java.base/java.lang.ref", "jdk.unsupported/sun.misc"),
)
_OPENS = (
    *("java.base/java.lang.module", "java.base/jdk.internal.loader", "java.base/java.lang"),
    *("java.base/jdk.internal.ref", "java.base/jdk.internal.reflect", "java.base/sun.nio.ch"),
    *("java.base/jdk.internal.math", "java.base/jdk.internal.module", "java.base/java.io"),
    *("java.base/jdk.internal.util.jar", "jdk.management/com.sun.management.internal"),
    *("java.base/java.lang.reflect", "java.base/java.nio", "java.base/java.util"),
    *("java.base/java.util.concurrent", "java.base/java.util.concurrent.atomic"),
)
_KEYSPACE = (
    "CREATE KEYSPACE bench WITH replication = "
    "{'class': 'NetworkTopologyStrategy', 'datacenter1': 3}"
)
_SCHEMA = (
    _KEYSPACE,
    "CREATE TABLE bench.kv (k blob PRIMARY KEY, v blob)",
    "CREATE TABLE bench.rows (c blob, k blob, v blob, PRIMARY KEY (c, k))",
)


@contextmanager
def started(wanted: Wanted) -> Iterator[Target]:
    """Run a three-node cluster, or raise BenchError."""
    java = program("java", "openjdk-17-jre-headless")
    jars = fetched()
    with processes("cassandra", wanted.parent) as running:
        for number in range(len(HOSTS)):
            _start(running, java, jars, number, wanted)
        running.wait("cassandra to listen", lambda: all(is_listening(at, PORT) for at in HOSTS))
        _create(running)
        yield Target(
            name="cassandra",
            where=",".join(HOSTS),
            pids=running.pids,
            adapter="bench.peers.cassandra:connect",
            settle_s=_SETTLE_S,
            notes=(
                f"{HEAP} of heap per node; reads and writes at QUORUM; commitlog_sync "
                + (
                    "batch"
                    if wanted.is_synced
                    else "periodic, so writes are acknowledged up to 10 s before they are synced"
                ),
            ),
        )


def fetched() -> Path:
    """Return the directory of the jars, downloading them from Maven Central if necessary.

    Raises:
        BenchError: Maven is not installed, or the download failed.
    """
    folder = cache(f"cassandra-{VERSION}")
    if (folder / "complete").exists():
        return folder
    (folder / "pom.xml").write_text(_POM.format(version=VERSION))
    command = [program("mvn", "maven"), "-q", "-B", "dependency:copy-dependencies"]
    command += ["-DincludeScope=runtime", f"-DoutputDirectory={folder}"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        lines = (done.stdout + done.stderr).strip().splitlines()
        raise BenchError(f"mvn cannot fetch Cassandra: {lines[0] if lines else 'no output'}")
    (folder / "complete").touch()
    return folder


def _start(running: Processes, java: str, jars: Path, number: int, wanted: Wanted) -> None:
    name = f"cassandra{number + 1}"
    folder = running.folder / name
    folder.mkdir()
    (folder / "cassandra.yaml").write_text(
        _CONFIG.format(
            host=HOSTS[number],
            seeds=",".join(f"{host}:{PEER_PORT}" for host in HOSTS),
            count=_TOKENS,
            tokens=", ".join(map(str, _tokens(number))),
            port=PORT,
            peer_port=PEER_PORT,
            folder=folder,
            sync=_SYNCED if wanted.is_synced else _DEFAULT,
        )
    )
    (folder / "logback.xml").write_text(_LOGGING)
    running.start(name, [java, *_switches(folder, jars), _MAIN])


def _tokens(number: int) -> list[int]:
    """Return a node's tokens, interleaved with the others' so that each owns a third of the
    ring.
    """
    step = (1 << 64) // (_TOKENS * len(HOSTS))
    return [-(1 << 63) + step * (turn * len(HOSTS) + number) for turn in range(_TOKENS)]


def _switches(folder: Path, jars: Path) -> list[str]:
    (agent,) = jars.glob("jamm-*.jar")
    return [
        *("-cp", f"{jars}/*", f"-javaagent:{agent}", f"-Xms{HEAP}", f"-Xmx{HEAP}", "-ea"),
        *("-XX:+UseG1GC", "-XX:MaxGCPauseMillis=300", "-XX:+AlwaysPreTouch", "-Xss256k"),
        *("-Djdk.attach.allowAttachSelf=true", "-Dcassandra-foreground=yes"),
        *(f"-Dcassandra.config=file://{folder}/cassandra.yaml", f"-Dcassandra.storagedir={folder}"),
        *(f"-Dlogback.configurationFile={folder}/logback.xml", f"-Djava.io.tmpdir={folder}"),
        *("-Dcassandra.superuser_setup_delay_ms=0", "-Dcassandra.ring_delay_ms=1000"),
        # There is no need to wait for gossip: all nodes are new and start together.
        *("-Dcassandra.skip_wait_for_gossip_to_settle=0", "-Dcassandra.jmx.local.port=0"),
        *("-Dio.netty.tryReflectionSetAccessible=true", "-Djava.awt.headless=true"),
        *(word for name in _EXPORTS for word in ("--add-exports", f"{name}=ALL-UNNAMED")),
        *(word for name in _OPENS for word in ("--add-opens", f"{name}=ALL-UNNAMED")),
    ]


def _create(running: Processes) -> None:
    """Create the schema once all nodes see each other. Otherwise a node might never receive it."""
    with _cluster(HOSTS) as cluster:
        session = cluster.connect()
        running.wait("the cassandra nodes to see each other", lambda: _is_whole(session))
        for statement in _SCHEMA:
            session.execute(statement, timeout=TIMEOUT_S)
        running.wait("all cassandra nodes to have the table", lambda: _takes_writes(session))


def _is_whole(session: Session) -> bool:
    """Return whether every node knows all the others."""
    hosts = session.cluster.metadata.all_hosts()
    try:
        known = [len([*session.execute("SELECT peer FROM system.peers", host=h)]) for h in hosts]
    except (DriverException, NoHostAvailable):
        return False
    return known == [len(HOSTS) - 1] * len(HOSTS)


def _takes_writes(session: Session) -> bool:
    """Return whether all three replicas of a key acknowledge a write."""
    write = SimpleStatement(
        "INSERT INTO bench.kv (k, v) VALUES (0x00, 0x00)", consistency_level=ConsistencyLevel.ALL
    )
    try:
        session.execute(write)
    except (DriverException, NoHostAvailable):
        return False
    return True


def _cluster(hosts: Sequence[str]) -> Cluster:
    profile = ExecutionProfile(
        load_balancing_policy=TokenAwarePolicy(DCAwareRoundRobinPolicy("datacenter1")),
        consistency_level=ConsistencyLevel.QUORUM,
        request_timeout=TIMEOUT_S,
    )
    return Cluster(
        hosts,
        port=PORT,
        execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        # A JVM that has just started can take longer to respond than the driver's defaults allow.
        connect_timeout=TIMEOUT_S,
        control_connection_timeout=TIMEOUT_S,
    )


class Cassandra(Peer):
    """The adapter for cassandra-driver, which passes results from its thread to the event loop."""

    failures: tuple[type[Exception], ...] = (
        DriverException,
        ErrorMessage,  # The driver has no class for a transaction whose outcome is unknown.
        OperationTimedOut,
        NoHostAvailable,
        TimeoutError,
    )

    def __init__(self, cluster: Cluster) -> None:
        """Prepare the statements."""
        self._cluster = cluster
        self._session: Session = cluster.connect("bench")
        self._put = self._session.prepare("INSERT INTO kv (k, v) VALUES (?, ?)")
        self._get = self._session.prepare("SELECT v FROM kv WHERE k = ?")
        self._insert = self._session.prepare("INSERT INTO rows (c, k, v) VALUES (?, ?, ?)")
        self._scan = self._session.prepare("SELECT v FROM rows WHERE c = ? AND k >= ? LIMIT ?")
        self._create = self._session.prepare("INSERT INTO kv (k, v) VALUES (?, ?) IF NOT EXISTS")
        self._swap = self._session.prepare("UPDATE kv SET v = ? WHERE k = ? IF v = ?")

    async def put(self, key: bytes, value: bytes, /) -> None:
        """Set a key at QUORUM."""
        await self._done(self._put, key, value)

    async def get(self, key: bytes, /) -> bytes | None:
        """Return a key's value at QUORUM."""
        rows = await self._done(self._get, key)
        return rows[0].v if rows else None

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Read a key and then overwrite it unconditionally."""
        found = await self.get(key)
        await self.put(key, value)
        return found is not None

    async def create(self, key: bytes, value: bytes) -> None:
        """Set a key that does not exist yet, in a lightweight transaction."""
        await self._done(self._create, key, value)

    async def read(self, key: bytes) -> Versioned:
        """Read a key at QUORUM. That is cheaper than SERIAL, and `swap` checks the value anyway."""
        (row,) = await self._done(self._get, key)
        return Versioned(row.v)

    async def swap(self, key: bytes, expected: Versioned, value: bytes) -> tuple[bool, Versioned]:
        """Set a key if its value is unchanged, in a lightweight transaction."""
        (row,) = await self._done(self._swap, value, key, expected.value)
        return row.applied, Versioned(value if row.applied else row.v)

    async def insert(self, collection: bytes, key: bytes, value: bytes) -> object:
        """Set a row, by its clustering column, at QUORUM."""
        return await self._done(self._insert, collection, key, value)

    async def scan(self, collection: bytes, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Read a slice of a partition at QUORUM."""
        return [row.v for row in await self._done(self._scan, collection, keys[0], len(keys))]

    async def close(self) -> None:
        """Disconnect."""
        self._cluster.shutdown()

    async def _done(self, statement: object, *values: object) -> Any:
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[Any] = loop.create_future()

        def tell(act: Callable[[Any], None], what: object) -> None:
            loop.call_soon_threadsafe(_settle, waiter, act, what)

        asked = self._session.execute_async(statement, values)
        asked.add_callbacks(
            lambda rows: tell(waiter.set_result, rows),
            lambda error: tell(waiter.set_exception, error),
        )
        return await waiter


def _settle(waiter: asyncio.Future[Any], act: Callable[[Any], None], what: object) -> None:
    if not waiter.done():
        act(what)


async def connect(where: str, _options: Options) -> Cassandra:
    """Return a client of the cluster that has nodes at these addresses."""
    return Cassandra(_cluster(where.split(",")))
