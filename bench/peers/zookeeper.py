"""Runs Debian's ZooKeeper with three servers, without authentication, and adapts kazoo.

ZooKeeper always syncs a write on a majority before acknowledging it. A read goes to one server and
can be stale, so each is preceded by a `sync` in the same session. A read-modify-write is
conditional on the version that was read, and is retried until it succeeds.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kazoo.client import KazooClient
from kazoo.exceptions import BadVersionError, KazooException, NodeExistsError, NoNodeError
from kazoo.handlers.threading import KazooTimeoutError

from bench.peers.adapter import Peer
from bench.peers.processes import Processes, processes, program
from bench.target import BenchError, Target, Wanted
from kvnode.bench.store import TIMEOUT_S, Options

SERVERS = 3
_JAR = Path("/usr/share/java/zookeeper.jar")
_MAIN = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
_HEAP = "1g"
_SETTLE_S = 10.0
"""The warm-up time, for the JVM to compile the hot code paths."""
_ROOT = "/bench"
_SETTINGS = """\
tickTime=2000
initLimit=10
syncLimit=5
maxClientCnxns=0
admin.enableServer=false
4lw.commands.whitelist=srvr
"""


@contextmanager
def started(wanted: Wanted) -> Iterator[Target]:
    """Run a three-server ensemble, or raise BenchError. `wanted.is_synced` has no effect."""
    java = program("java", "default-jre-headless")
    if not _JAR.exists():
        raise BenchError("zookeeper is not installed: apt-get install zookeeper")
    with processes("zookeeper", wanted.parent) as running:
        ports = running.ports(3 * SERVERS)
        clients = ports[:SERVERS]
        settings = (str(_configure(running.folder, number, ports)) for number in range(SERVERS))
        server = [java, f"-Xmx{_HEAP}", "-cp", str(_JAR), _MAIN]
        running.start_each("zookeeper", ([*server, each] for each in settings))
        running.wait("zookeeper to serve requests", lambda: all(map(_mode, clients)))
        yield Target(
            name="zookeeper",
            where=",".join(f"127.0.0.1:{port}" for port in clients),
            pids=running.pids,
            adapter="bench.peers.zookeeper:connect",
            victim=lambda: _leaders_pid(running, clients),
            settle_s=_SETTLE_S,
            notes=(
                "each read is preceded by a sync; every write is synced by a majority",
                f"all data is in memory, with {_HEAP} of heap per server",
            ),
        )


def _configure(folder: Path, number: int, ports: Sequence[int]) -> Path:
    home = folder / f"zookeeper{number + 1}"
    home.mkdir()
    (home / "myid").write_text(f"{number + 1}\n")
    pairs = zip(ports[SERVERS : 2 * SERVERS], ports[2 * SERVERS :], strict=True)
    lines = [f"server.{at}=127.0.0.1:{one}:{two}" for at, (one, two) in enumerate(pairs, 1)]
    lines += [f"dataDir={home}", f"clientPort={ports[number]}", "clientPortAddress=127.0.0.1"]
    settings = home / "zoo.cfg"
    settings.write_text(_SETTINGS + "\n".join(lines) + "\n")
    return settings


def _mode(port: int) -> str:
    """Return a server's role, "leader" or "follower", or "" if it is not serving yet."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1.0) as connection:
            connection.sendall(b"srvr")
            told = connection.makefile("r").read()
    except OSError:
        return ""
    return next((line[6:] for line in told.splitlines() if line.startswith("Mode: ")), "")


def _leaders_pid(running: Processes, clients: Sequence[int]) -> list[int]:
    leading = [_mode(port) == "leader" for port in clients]
    return [[*running.pids.values()][leading.index(True) if True in leading else 0]]


class ZooKeeper(Peer):
    """The adapter for ZooKeeper, using kazoo."""

    failures: tuple[type[Exception], ...] = (KazooException, KazooTimeoutError, TimeoutError)

    def __init__(self, db: KazooClient) -> None:
        """Wrap a client, and deliver its results to the running event loop."""
        self._db = db
        self._loop = asyncio.get_running_loop()

    async def put(self, key: bytes, value: bytes, /) -> None:
        """Set a key, creating its znode if necessary."""
        path = _path(key)
        try:
            await self._answer(self._db.set_async(path, value))
        except NoNodeError:
            try:
                await self._answer(self._db.create_async(path, value))
            except NodeExistsError:  # A concurrent put has just created it.
                await self._answer(self._db.set_async(path, value))

    async def get(self, key: bytes, /) -> bytes | None:
        """Return the current value of a key."""
        found = await self._read(_path(key))
        return None if found is None else found[0]

    async def modify(self, key: bytes, value: bytes) -> bool:
        """Read a key and write it if its version is unchanged. Retry until that succeeds."""
        path = _path(key)
        while (found := await self._read(path)) is not None:
            try:
                await self._answer(self._db.set_async(path, value, version=found[1].version))
            except BadVersionError:
                continue
            return True
        return False

    async def close(self) -> None:
        """Disconnect."""
        await asyncio.to_thread(self._db.stop)
        await asyncio.to_thread(self._db.close)

    async def _read(self, path: str) -> tuple[bytes, Any] | None:
        self._db.sync_async(path)  # A session's requests run in order, so there is no need to wait.
        try:
            found: tuple[bytes, Any] = await self._answer(self._db.get_async(path))
        except NoNodeError:
            return None
        return found

    async def _answer(self, asked: Any) -> Any:
        """Wait for the result of an asynchronous kazoo call."""
        future = self._loop.create_future()
        asked.rawlink(lambda done: self._loop.call_soon_threadsafe(_copy_result, done, future))
        return await future


def _copy_result(done: Any, future: asyncio.Future[Any]) -> None:
    if future.done():
        return
    if done.exception is not None:
        future.set_exception(done.exception)
    else:
        future.set_result(done.value)


def _path(key: bytes) -> str:
    return f"{_ROOT}/{key.hex()}"


async def connect(where: str, _options: Options) -> ZooKeeper:
    """Return a client of the servers at "host:port,..."."""
    # The load generator already counts connection failures.
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    db = KazooClient(hosts=where)
    await asyncio.to_thread(db.start, TIMEOUT_S)
    await asyncio.to_thread(db.ensure_path, _ROOT)
    return ZooKeeper(db)
