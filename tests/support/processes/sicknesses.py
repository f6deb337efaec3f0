"""The ways in which one node of a real cluster can half work, and how to cause each of them.

`SICKNESSES` also has a dead node, which is the standard for the others: a sick node may cost the
cluster's users no more than a dead one.
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import signal
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path

from kvclient.testing import Cluster
from kvclient.testing.files import STALLED_MS
from tests.support.processes.nodes import until
from tests.support.stores import small_disk

SICK, HEALTHY = "n1", "n2"
"""The sick node is the first seed, so every new client and every command meets it."""
BALLAST = "ballast"
"""The keyspace with the data that a node has to catch up with."""

_RETRANSMISSION_MS = 200
"""The shortest time after which Linux sends a lost TCP segment again."""
_LOSS = 0.05
_DISK_MIB = 256
_SLOW_REPAIR = "transfer_bytes_per_s = 1024\nexchange_keys_per_s = 4\nhint_rate = 1"
"""Limits under which a node needs several minutes for the ballast, however fast the machine is."""
_PARTITIONS = 16
"""With so few partitions, each has several batches of ballast, between which a transfer rests."""


@dataclass(frozen=True)
class Sickness:
    """One way in which a node can be sick.

    Attributes:
        cause: Returns a context in which the node with the given id is sick.
        is_catching_up: Whether the node lacks data. Its cluster then repairs very slowly, so the
            sickness outlasts that context.
        is_newcomer: Whether the sick node is one that joins the cluster.
        has_small_disk: Whether the node needs a disk of its own, which only root can mount.
    """

    cause: Callable[[Cluster, str], AbstractContextManager[None]]
    is_catching_up: bool = False
    is_newcomer: bool = False
    has_small_disk: bool = False

    @contextmanager
    def cluster(
        self,
        nodes: int,
        directory: Path,
        *,
        keyspaces: str = "",
        limits: str = "",
        links: bool = True,
    ) -> Iterator[tuple[Cluster, str]]:
        """Run a healthy cluster, and yield it with the id of the node to pass to `cause`."""
        limits += f"\n{_SLOW_REPAIR}" if self.is_catching_up else ""
        settings = f"{keyspaces}\n[keyspace.{BALLAST}]\n[limits]\n{limits}\n"
        cluster = Cluster(
            nodes,
            directory=directory,
            settings=settings,
            newcomers=int(self.is_newcomer),
            links=links,
        )
        with ExitStack() as stack:
            disks = stack.enter_context(ExitStack())
            stack.callback(cluster.close)
            cluster.open()
            for file in directory.glob("*.toml") if self.is_catching_up else ():
                few = f"[cluster]\npartitions = {_PARTITIONS}\n"
                file.write_text(re.sub(r"\[cluster\]\n(partitions.*\n)?", few, file.read_text()))
            if self.has_small_disk:
                cluster.node(SICK).folder.rmdir()
                disks.enter_context(small_disk(cluster.node(SICK).folder, _DISK_MIB))
            cluster.start()
            cluster.wait_linked()
            yield cluster, cluster.newcomers[0] if self.is_newcomer else SICK
            cluster.refuse_crashed()


@contextmanager
def _repeating(step: Callable[[], None]) -> Iterator[None]:
    """Call `step` over and over in another thread."""
    over = threading.Event()

    def repeat() -> None:
        while not over.is_set():
            step()

    thread = threading.Thread(target=repeat, name="sickness")
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


# ---- the disk and the clock ----


def _injected(fault: str, amount_ms: float) -> Sickness:
    """Return the sickness that a fault of kvnode.lifecycle.faults causes."""

    @contextmanager
    def cause(cluster: Cluster, name: str) -> Iterator[None]:
        cluster.node(name).suffer(fault, amount_ms)
        until(lambda: f"{fault}={amount_ms:g}" in cluster.log(name), what="the fault")
        yield
        cluster.node(name).suffer(fault, 0)

    return Sickness(cause)


def _filled(free_mib: int) -> Sickness:
    """Return the sickness of a disk that another file fills. The reserve is a quarter of it."""

    @contextmanager
    def cause(cluster: Cluster, name: str) -> Iterator[None]:
        filler = cluster.node(name).folder / "filler"
        space = os.statvfs(filler.parent)
        with filler.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, space.f_bavail * space.f_frsize - (free_mib << 20))
        yield
        filler.unlink()

    return Sickness(cause, has_small_disk=True)


# ---- the process ----


@contextmanager
def _dead(cluster: Cluster, name: str) -> Iterator[None]:
    cluster.kill(name)
    yield
    cluster.start(name)


@contextmanager
def _frozen(cluster: Cluster, name: str) -> Iterator[None]:
    cluster.pause(name)
    yield
    cluster.resume(name)


def _starved(cluster: Cluster, name: str) -> AbstractContextManager[None]:
    """Let a node run for 10 ms of every 200, as a CPU quota of 5 % does."""

    def run_briefly() -> None:
        cluster.kill(name, signal=signal.SIGSTOP)
        time.sleep(0.19)
        cluster.kill(name, signal=signal.SIGCONT)
        time.sleep(0.01)

    return _repeating(run_briefly)


# ---- the network ----


@contextmanager
def _one_way_link(cluster: Cluster, name: str) -> Iterator[None]:
    cluster.cut(name, HEALTHY)
    yield
    cluster.heal()


@contextmanager
def _one_way_links(cluster: Cluster, name: str) -> Iterator[None]:
    cluster.cut_flows((name, other) for other in cluster.ids if other != name)
    yield
    cluster.heal()


@contextmanager
def _lossy_links(cluster: Cluster, name: str) -> Iterator[None]:
    """Lose a share of the packets between a node and its peers.

    The links are TCP proxies, so a loss is emulated by its effect: the bytes arrive after a
    retransmission timeout, and all later bytes of the connection wait behind them.
    """
    flows = [flow for flow in permutations(cluster.ids, 2) if name in flow]
    rng = random.Random(1)

    def lose_briefly() -> None:
        losing = [flow for flow in flows if rng.random() < _LOSS]
        for flow in losing:
            is_lost_twice = rng.random() < _LOSS  # The timeout then doubles.
            cluster.slow(flow, _RETRANSMISSION_MS * (3 if is_lost_twice else 1))
        time.sleep(0.01)
        for flow in losing:
            cluster.slow(flow, 0)

    with _repeating(lose_briefly):
        yield


# ---- catching up ----


def _write_ballast(cluster: Cluster) -> None:
    with cluster.client(timeout=60) as db:
        db.keyspace(BALLAST).put_many({str(key): b"v" * 100 for key in range(700 * _PARTITIONS)})


@contextmanager
def _wiped(cluster: Cluster, name: str) -> Iterator[None]:
    _write_ballast(cluster)
    cluster.wipe(name)
    cluster.revive(name)
    yield


@contextmanager
def _long_absent(cluster: Cluster, name: str) -> Iterator[None]:
    cluster.kill(name)
    _write_ballast(cluster)
    cluster.revive(name)
    yield


@contextmanager
def _joining(cluster: Cluster, name: str) -> Iterator[None]:
    _write_ballast(cluster)
    with cluster.client(timeout=60) as db, in_background(cluster.async_change(f"add {name}")):
        until(lambda: name in db.transfers().joining, what="the start of the join")
        yield


@contextmanager
def in_background(work: Coroutine[None, None, None]) -> Iterator[None]:
    """Run a coroutine in another thread, and cancel it on exit."""
    with closing(asyncio.new_event_loop()) as loop:
        task = loop.create_task(work)
        thread = threading.Thread(target=loop.run_until_complete, args=(asyncio.wait([task]),))
        thread.start()
        try:
            yield
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
        if not task.cancelled():
            task.result()


SICKNESSES = {
    "dead": Sickness(_dead),
    "stalled_syncs": _injected("sync_delay_ms", STALLED_MS),
    "slow_syncs": _injected("sync_delay_ms", 200),
    "hanging_reads": _injected("read_delay_ms", STALLED_MS),
    "full_disk": _filled(free_mib=60),
    "exhausted_disk": _filled(free_mib=16),
    "frozen": Sickness(_frozen),
    "starved": Sickness(_starved),
    "one_way_link": Sickness(_one_way_link),
    "one_way_links": Sickness(_one_way_links),
    "lossy_links": Sickness(_lossy_links),
    "clock_ahead": _injected("clock_offset_ms", 120_000),
    "clock_behind": _injected("clock_offset_ms", -120_000),
    "wiped": Sickness(_wiped, is_catching_up=True),
    "joining": Sickness(_joining, is_catching_up=True, is_newcomer=True),
    "long_absent": Sickness(_long_absent, is_catching_up=True),
}
