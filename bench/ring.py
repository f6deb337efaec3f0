"""Times the computations on a large ring that need no cluster: assignment and routing.

    python -m bench.ring

Each figure is the median of several repetitions. It is the CPU time of this process, so other load
on the machine does not count. The cost of moving data is not included.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

from bench import report
from kvclient._routing import kinds
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.router import KeyspaceSettings, Member, Router, Topology
from kvnode.core.ring.assignment.components import connected
from kvnode.core.ring.assignment.ownership import Owners
from kvnode.core.ring.assignment.placement import place

NODES = 1_000
PARTITIONS = (4_096, 16_384)
REPLICAS = 3
RACKS = 10
KEYS = 200_000
REPEATS = 5
_COLUMNS = {
    "nodes": "nodes",
    "partitions": "partitions",
    "join_s": "reassign on join, s",
    "leave_s": "reassign on leave, s",
    "follow_ms": "client topology update, ms",
    "partition_us": "key to partition, us",
    "owner_us": "key to replica, us",
}


def measured(nodes: int, partitions: int, *, keys: int = KEYS) -> dict[str, float]:
    """Time the operations on a ring of the given size.

    Returns:
        The ring's size and these times. `join_s` and `leave_s`: reassigning the partitions when one
        node joins or leaves. `follow_ms`: installing a new topology in a client. `partition_us`:
        finding a key's partition. `owner_us`: finding the partition and choosing a replica.
    """
    members = [_member(number) for number in range(1, nodes + 1)]
    owners = _assigned((), members, partitions)
    joined = [*members, _member(nodes + 1)]
    router, follow_s = _following(members, owners)
    partition_s, owner_s = _asking(router, keys)
    return {
        "nodes": nodes,
        "partitions": partitions,
        "join_s": _median_s(lambda: _assigned(owners, joined, partitions)),
        "leave_s": _median_s(lambda: _assigned(owners, members[1:], partitions)),
        "follow_ms": follow_s * 1e3,
        "partition_us": partition_s / keys * 1e6,
        "owner_us": owner_s / keys * 1e6,
    }


def _member(number: int) -> Member:
    return Member(f"n{number}", number, f"n{number}:1", rack=f"r{number % RACKS}")


def _assigned(previous: Owners, members: Sequence[Member], partitions: int) -> Owners:
    groups = connected(previous, {number for owners in previous for number in owners})
    return place(
        previous, members, groups, partitions=partitions, replicas=min(REPLICAS, len(members))
    )


def _following(members: Sequence[Member], owners: Owners) -> tuple[Router, float]:
    connections = {
        one.number: NodeConnection(one.id, number=one.number, wake=lambda: None, dial=lambda: None)
        for one in members
    }
    for connection in connections.values():
        connection.state = ConnectionState.READY
    topology = Topology(
        cluster_id=b"",
        name="bench",
        epoch=1,
        partitions=len(owners),
        members=tuple(members),
        keyspaces={"default": KeyspaceSettings("default", n=REPLICAS, r=2, w=2)},
        walks=owners,
    )
    router = Router()
    return router, _median_s(lambda: router.install(topology, connections))


def _asking(router: Router, count: int) -> tuple[float, float]:
    """Return the seconds to find the partitions of `count` keys, and to also choose replicas."""
    keys = [b"user:%d" % number for number in range(count)]
    operation = Operation("default", b"", kinds.GET)

    def find() -> None:
        for key in keys:
            router.partition("default", key)

    def choose() -> None:
        for key in keys:
            operation.partition = router.partition("default", key)
            router.choose(operation, 0.0)

    return _median_s(find), _median_s(choose)


def _median_s(do: Callable[[], Any]) -> float:
    took_s = []
    for _ in range(REPEATS):
        began_s = time.process_time()
        do()
        took_s.append(time.process_time() - began_s)
    return statistics.median(took_s)


def cells(rings: Sequence[dict[str, float]]) -> list[list[str]]:
    """Return a table with a header row and one row per ring."""
    return [
        list(_COLUMNS.values()),
        *(
            [
                f"{ring[name]:,}" if isinstance(ring[name], int) else f"{ring[name]:.2f}"
                for name in _COLUMNS
            ]
            for ring in rings
        ),
    ]


if __name__ == "__main__":
    print(report.aligned(cells([measured(NODES, partitions) for partitions in PARTITIONS])))
