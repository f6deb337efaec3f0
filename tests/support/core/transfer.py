"""The epochs of a cluster in which node D replaces node A as a replica of partition P."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.keys import Partition
from kvnode.core.ring.topology import OwnerTerm, Topology, Transfer, TransferStage
from tests.support.core.cluster import Cluster
from tests.support.core.exchanges import keys_of, plant, three_owners, unlinked
from tests.unit.core.builders import record, version

P = Partition(0)
A, B, C, D = 1, 2, 3, 4


def rows(epoch: int, read: tuple[int, ...], *transfers: Transfer, since: int = 2) -> Topology:
    """Return one epoch of a cluster in which D replaces A in one partition."""
    born = three_owners(nodes=4)
    return replace(
        born,
        epoch=epoch,
        owner_numbers=(read, (A, B, C)),
        transfers=transfers,
        terms=(OwnerTerm(P, D, since),) if D in read or transfers else (),
    )


BEFORE = rows(1, (A, B, C))
FILLING = rows(2, (A, B, C), Transfer(P, (D, B, C), TransferStage.FILLING, since=2))
HANDING_OVER = rows(3, (D, B, C), Transfer(P, (A, B, C), TransferStage.HANDING_OVER, since=3))
AFTER = rows(4, (D, B, C))
KEYS = keys_of(P, 40)


def before_transfer(*linked: int) -> Cluster:
    """Return four nodes, of which the first three store the same records."""
    cluster = unlinked(BEFORE)
    for at, key in enumerate(KEYS):
        for number in (A, B, C):
            plant(cluster[number], key, record(version(f"a{at + 1}", key=key)))
    for a in linked:
        for b in linked:
            if a < b:
                cluster.connect(a, b)
    return cluster
