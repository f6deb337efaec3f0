"""A real cluster that loses one node, gets it back, and is then compared with a model.

The threshold tests (tests/cluster/thresholds) all follow one plan:

    write -> kill n3 -> write more -> restart n3 -> wait for convergence -> inspect every store

`Rig` runs this plan and records what each key must hold. The final check reads the stores
of the stopped nodes, because a quorum read would hide a stale replica and then repair it.
"""

from __future__ import annotations

import itertools
import json
import re
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum
from pathlib import Path

import kvclient
from kvclient.testing import Cluster
from kvnode.core.base.batch import Family
from kvnode.core.keys import KeyName, StorageKey, decode_key, encode_key, partition_of_key
from kvnode.core.versions import record
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import type_of
from kvnode.storage.engine import open_read_only
from tests.support.processes import lowered_node
from tests.support.processes.nodes import until
from tests.support.scale import scaled

VICTIM = "n3"
CONVERGE_S = scaled(120, soak=1_800)
NO_SUSPICION = {"failover_ms": 20_000, "silence_ms": 40_000}
"""Limits with which no node suspects another, however busy the machine is. A write that is retried
at a second coordinator is stored twice, which would change the number of siblings.
"""
BRISK = NO_SUSPICION | {"exchange_interval_ms": 500, "exchange_grace_ms": 100}
"""Limits that also shorten the waits of anti-entropy. They change no size."""

_CLIENT_TIMEOUT_S = 60.0
_SCAN_LIMIT = 4_096
_LOST_STORE = ("store_is_older", "store_is_new")
"""The events with which a wiped node reports that it has lost its data."""
_BAD_LINE = re.compile(r"^.*(?:Traceback| ERROR | CRITICAL ).*$", re.MULTILINE)

Values = tuple[bytes, ...]
"""The live values of one key, sorted. A counter has its number, in digits."""


class Recovery(Enum):
    """The mechanism that brings the restarted node up to date."""

    HINTS = "hints"
    """A fourth node is the fallback, and hands its hints over."""
    ANTI_ENTROPY = "anti_entropy"
    """Three nodes have no fallback, so there are no hints."""
    WIPE = "wipe"
    """The node restarts without data, and the other replicas stream their records to it."""


class Rig:
    """A cluster, a client, and the values that every replica must end up with."""

    def __init__(self, cluster: Cluster, db: kvclient.Client, recovery: Recovery) -> None:
        self.cluster = cluster
        self.db = db
        self.recovery = recovery
        self.expected: dict[KeyName, Values] = {}
        self.converged_after_s = 0.0
        """The time from the latest restart of the victim to convergence."""
        self.allowed_errors: tuple[str, ...] = ()
        """Texts of ERROR lines that the test provokes on purpose."""

    # ---- choosing keys ---------------------------------------------------------------------

    def partition(self, name: bytes, keyspace: str = "default") -> int:
        """Return the partition of a key or a collection."""
        return partition_of_key(encode_key(keyspace, name), self.db.topology.partition_bits)

    def replicas(self, name: bytes, keyspace: str = "default") -> list[str]:
        """Return the nodes that replicate a key or a collection."""
        topology = self.db.topology
        ids = {member.number: member.id for member in topology.members}
        walk = topology.walks[self.partition(name, keyspace)]
        return [ids[number] for number in walk[: topology.keyspaces[keyspace].n]]

    def names(self, prefix: str, count: int, keyspace: str = "default") -> list[bytes]:
        """Return names of keys or collections that the victim replicates."""
        mine = (name for name in _numbered(prefix) if VICTIM in self.replicas(name, keyspace))
        return list(itertools.islice(mine, count))

    def names_in_one_partition(
        self, prefix: str, count: int, keyspace: str = "default"
    ) -> list[bytes]:
        """Like `names`, but choose all names from one partition, which is the unit of most
        background work.
        """
        wanted = self.partition(self.names(prefix, 1, keyspace)[0], keyspace)
        bits = self.db.topology.partition_bits
        mine = (
            name
            for name in _numbered(prefix)
            if partition_of_key(encode_key(keyspace, name), bits) == wanted
        )
        return list(itertools.islice(mine, count))

    # ---- writing ---------------------------------------------------------------------------

    def put(
        self, items: Mapping[bytes, bytes], *, keyspace: str = "default", collection: bytes = b""
    ) -> None:
        """Write keys, or entries of a collection, and expect them at every replica."""
        space = self.db.keyspace(keyspace)
        (space.collection(collection) if collection else space).put_many(items)
        for key, value in items.items():
            self.expect(key, value, keyspace=keyspace, collection=collection)

    def expect(
        self, key: bytes, *values: bytes, keyspace: str = "default", collection: bytes = b""
    ) -> None:
        """Record the values that a key must have; without values, the key must be absent."""
        name = KeyName(keyspace, collection, key) if collection else KeyName(keyspace, key, b"")
        if values:
            self.expected[name] = tuple(sorted(values))
        else:
            self.expected.pop(name, None)

    # ---- the outage ------------------------------------------------------------------------

    @contextmanager
    def outage(self, *, converge: bool = True) -> Iterator[None]:
        """Keep the victim dead during the block. Then restart it and wait for convergence."""
        self.wait_converged()
        self.cluster.kill(VICTIM)
        self.check_health()  # the restart overwrites the victim's standard error
        # A write gets a hint only if its coordinator knows that the replica is down.
        others = self.cluster.running
        until(
            lambda: all(self.metric(name, "peers_up") < len(others) for name in others),
            what="noticing the dead node",
        )
        yield
        if self.recovery is Recovery.WIPE:
            self.cluster.wipe(VICTIM)
            self.allowed_errors += _LOST_STORE
        began = time.monotonic()
        self.cluster.revive(VICTIM)
        if converge:
            self.wait_converged()
            self.converged_after_s = time.monotonic() - began

    def wait_converged(self) -> None:
        """Wait until all replicas are equal. Unlike `Client.wait_converged`, this starts no repair.

        The wait fails at once if a node exits.
        """
        deadline = time.monotonic() + CONVERGE_S
        while not (outstanding := self.db.convergence(timeout=_CLIENT_TIMEOUT_S)).is_reached:
            self.cluster.refuse_crashed()
            assert time.monotonic() < deadline, f"no convergence: {outstanding}"
            time.sleep(0.2)

    # ---- observing -------------------------------------------------------------------------

    def metric(self, node: str, name: str) -> int:
        """Return a metric of one node."""
        return int(self.cluster.metric(node, name))

    def total(self, name: str) -> int:
        """Return the sum of a metric over the running nodes."""
        return sum(self.metric(node, name) for node in self.cluster.running)

    def wait_total(self, name: str, least: int) -> None:
        """Wait until the sum of a metric has reached a value."""
        what = f"{name} reaching {least}"
        until(lambda: self.total(name) >= least, within_s=CONVERGE_S, what=what)

    def check_recovered_by_its_mechanism(self, missed: int) -> None:
        """Assert that the chosen mechanism delivered the keys that the victim missed."""
        match self.recovery:
            case Recovery.HINTS:
                self.wait_total("hints_delivered", missed)
            case Recovery.ANTI_ENTROPY:
                # The metric rises when an exchange ends, a moment after the replicas are equal.
                self.wait_total("exchange_keys_mended", missed)
                assert self.total("hints_delivered") == 0
            case Recovery.WIPE:
                assert any(event in self.cluster.log(VICTIM) for event in _LOST_STORE)
                repaired = self.metric(VICTIM, "exchange_keys_mended")
                assert repaired < missed, "the records were repaired one by one, not streamed"

    def check_health(self) -> None:
        """Assert that no node has exited by itself or has logged a traceback or an error."""
        self.cluster.refuse_crashed()
        for node in self.cluster.ids:
            lines = _BAD_LINE.findall(self.cluster.log(node))
            unexpected = [
                line for line in lines if not any(text in line for text in self.allowed_errors)
            ]
            assert not unexpected, f"{node} logged: {unexpected[:5]}"

    def stop_and_check_replicas(self) -> None:
        """Stop all nodes, and assert that each one stores exactly the expected values."""
        self.wait_converged()
        nodes = self.cluster.running
        wanted: dict[str, dict[KeyName, Values]] = {node: {} for node in nodes}
        replicas: dict[tuple[bytes, str], list[str]] = {}
        for name, values in self.expected.items():
            place = (name.partition_part, name.keyspace)
            if place not in replicas:
                replicas[place] = self.replicas(*place)
            for node in replicas[place]:
                wanted[node][name] = values
        self.cluster.kill(*nodes, signal=signal.SIGTERM)
        self.check_health()
        for node in nodes:
            stored = dict(_live_values(self.stored(node, Family.RECORDS)))
            names = stored.keys() | wanted[node].keys()
            wrong = sorted(name for name in names if stored.get(name) != wanted[node].get(name))
            assert not wrong, f"{node} has {len(wrong)} wrong keys, such as " + ", ".join(
                f"{name}: {stored.get(name)!r:.60} instead of {wanted[node].get(name)!r:.60}"
                for name in wrong[:3]
            )

    def store(self, node: str) -> Path:
        """Return the directory of a node's storage engine."""
        return self.cluster.node(node).folder / "store"

    def stored(self, node: str, family: Family) -> Iterator[tuple[bytes, bytes]]:
        """Yield one column family of a node that is stopped or paused."""
        reader = open_read_only(self.store(node))
        try:
            start = b""
            while pairs := reader.scan(family, start, None, _SCAN_LIMIT):
                yield from pairs
                start = pairs[-1][0] + b"\x00"
        finally:
            reader.close()


@contextmanager
def rig_for(
    directory: Path,
    recovery: Recovery,
    *,
    nodes: int | None = None,
    limits: Mapping[str, int] = BRISK,
    keyspaces: str = "",
    lowered: Mapping[str, int] | None = None,
) -> Iterator[Rig]:
    """Start a cluster that will recover in the given way. A failure prints the nodes' logs.

    Args:
        directory: a temporary directory for the cluster.
        recovery: the mechanism that repairs the victim.
        nodes: the number of nodes, if not the least that the mechanism needs.
        limits: the `[limits]` table of cluster.toml. The client gets the same timeouts.
        keyspaces: further text for cluster.toml.
        lowered: constants that the nodes replace (see tests/support/processes/lowered_node.py).
    """
    table = "".join(f"{name} = {value}\n" for name, value in limits.items())
    cluster = Cluster(
        nodes or (4 if recovery is Recovery.HINTS else 3),
        directory=directory / "cluster",
        settings=f"{keyspaces}\n[limits]\n{table}",
        links=False,
        command=(sys.executable, "-m", lowered_node.__name__) if lowered else None,
        environment={lowered_node.VARIABLE: json.dumps(lowered)} if lowered else None,
    )
    bounds = kvclient.Bounds()
    if "failover_ms" in limits:
        bounds = kvclient.Bounds(silence_ms=limits["failover_ms"], hedge_share=0)
    with cluster, cluster.client(timeout=_CLIENT_TIMEOUT_S, bounds=bounds) as db:
        try:
            yield Rig(cluster, db, recovery)
        except BaseException:
            for node in cluster.ids:
                print(f"---- log of {node}\n{cluster.log(node)[-4000:]}")
            raise


def _numbered(prefix: str) -> Iterator[bytes]:
    return (b"%s%d" % (prefix.encode(), number) for number in itertools.count())


def _live_values(pairs: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[KeyName, Values]]:
    """Decode records, verifying their checksums, and yield those that have a live value."""
    now_ms = time.time_ns() // 1_000_000
    for key, data in pairs:
        held = record.decode(StorageKey(key), data)
        if type_of(held) is COUNTER:
            values = [b"%d" % COUNTER.state_of(held.versions).number()]
        else:
            # A write that was retried at a second coordinator is stored twice, with one write id.
            live = (each for each in held.versions if not each.is_absence(now_ms))
            values = [*{each.write_id: each.value for each in live}.values()]
        if values:
            yield decode_key(StorageKey(key)), tuple(sorted(values))
