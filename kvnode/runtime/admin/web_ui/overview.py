"""All that the page shows, as one JSON value: what this node knows, and what the others say.

    GET /cluster.json[?epoch=E]    the ring is left out for who knows that of epoch E

The page's own: it changes with the page. Scripts have `kvnode status --json` and `/metrics`.
Laws: a dead or silent node holds nobody up for longer than a short time-out; however many look,
members are asked once a second; what users have named is text, and only ever that.
Tests: tests/unit/runtime/admin/web_ui/test_overview.py, tests/cluster/test_page.py.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

from google.protobuf.message import DecodeError

from kvnode.core.messages import NodeNumber
from kvnode.core.node import Node
from kvnode.core.rebalance.blockers import waiting
from kvnode.core.ring.topology import Member, Topology
from kvnode.runtime.admin.web_ui.findings import findings, headline
from kvnode.runtime.admin.web_ui.headroom import FailureImpact, ReplicaOverlap
from kvnode.runtime.admin.web_ui.snapshot import (
    DOWN,
    SILENT,
    ClusterSnapshot,
    OperationRates,
    holders_of_hints,
)
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.settings.toml import http_address
from kvproto import kv_pb2, page_pb2
from kvproto.status import Code, StreamEnded
from kvproto.stream import ask
from kvproto.tls import TLS

_ANSWER_S = 0.8
_FRESH_S = 0.9
_KEYS = 10
_SECTORS = 1_024
"""Of the ring, at most: finer ones nobody could see."""

Json = dict[str, Any]


class Overview:
    """What one node can tell of its cluster. Lives in the node's loop."""

    def __init__(
        self,
        node: Node,
        work: Callable[[], page_pb2.Work],
        address_of: Callable[[Member], str],
        *,
        tls: TLS | None = None,
    ) -> None:
        """Args:
        work: tells this node's.
        address_of: where a member is reached from here.
        tls: what others are shown.
        """
        self._tls = tls
        self._node = node
        self._work = work
        self._address_of = address_of
        self._sharing = ReplicaOverlap.of(node.topology)
        self._asking: asyncio.Task[ClusterSnapshot] | None = None
        self._asked_at = 0.0

    async def tell(self, known_epoch: int = -1) -> Json:
        """Return the value."""
        now = asyncio.get_running_loop().time()
        if self._asking is None or now - self._asked_at > _FRESH_S:
            self._asking, self._asked_at = asyncio.create_task(self._look()), now
        seen = await asyncio.shield(self._asking)
        return described(seen, self._node.number, known_epoch)

    async def _look(self) -> ClusterSnapshot:
        topology = self._node.topology
        if self._sharing.topology is not topology:
            self._sharing = ReplicaOverlap.of(topology)
        others = [each for each in topology.members if each.number != self._node.number]
        answers = await asyncio.gather(*map(self._ask, others))
        said: dict[NodeNumber, page_pb2.Work | str] = {self._node.number: self._work()}
        said |= {each.number: answer for each, answer in zip(others, answers, strict=True)}
        return ClusterSnapshot(
            topology, said, self._sharing, waiting(topology, self._node.moving.view)
        )

    async def _ask(self, member: Member) -> page_pb2.Work | str:
        address = self._address_of(member)
        tls = None if self._tls is None else self._tls.of_node(member.id)
        try:
            try:
                path = "/kvnode.v1.Page/GetWork"
                data = await ask(address, path, b"", timeout_s=_ANSWER_S, tls=tls)
                work = page_pb2.Work.FromString(data)
            except StreamEnded as ended:
                if ended.status.code is not Code.UNIMPLEMENTED:
                    raise
                # A node of 0.1 tells how it is, and not what it does.
                path = "/kvnode.v1.Cluster/GetStatus"
                data = await ask(address, path, b"", timeout_s=_ANSWER_S, tls=tls)
                work = page_pb2.Work(status=kv_pb2.Status.FromString(data))
        except StreamEnded as ended:
            return DOWN if ended.status.code is Code.UNAVAILABLE else SILENT
        except DecodeError:
            return SILENT
        return work if work.status.node == member.id else DOWN


# ---- as JSON -------------------------------------------------------------------------------------


def described(seen: ClusterSnapshot, own: NodeNumber, known_epoch: int = -1) -> Json:
    """Return a cluster as the page wants it."""
    topology, found = seen.topology, findings(seen)
    urgency, title, text = headline(seen, found)
    told = {
        "cluster": topology.name,
        "node": _name(topology, own),
        "epoch": topology.epoch,
        "urgency": urgency,
        "title": title,
        "text": text,
        "findings": [each._asdict() for each in found],
        "headroom": [_fall(topology, fall) for fall in seen.falls],
        "work": _work(seen),
        "nodes": [_node(seen, member) for member in topology.members],
        "under_way": _under_way(seen),
        "keys": _keys(seen),
    }
    if known_epoch != topology.epoch:
        told["ring"] = _ring(topology)
    return told


def _name(topology: Topology, number: NodeNumber) -> str:
    member = topology.by_number(number)
    return "" if member is None else member.id


def _fall(topology: Topology, fall: FailureImpact) -> Json:
    return {
        "rack": fall.rack,
        "nodes": [_name(topology, number) for number in fall.nodes],
        "load": round(fall.load, 3),
        "busiest": _name(topology, fall.busiest),
        "unread": fall.unread,
    }


def _work(seen: ClusterSnapshot) -> Json:
    histories = [work.history for work in seen.living.values()]
    length = max(map(len, histories), default=0)
    history = [0] * length
    for each in histories:
        for back, count in enumerate(reversed(each), 1):
            history[-back] += count
    operations = {"all": OperationRates.together(seen.work.values()), **seen.work}
    return {
        "history": history,
        "operations": [
            {
                "operation": operation,
                "per_s": round(done.per_s, 1),
                "p50_ms": round(done.within_ms(0.5), 2),
                "p99_ms": round(done.within_ms(0.99), 2),
                "failed_per_s": round(sum(done.failures.values()), 2),
            }
            for operation, done in operations.items()
        ],
    }


def _node(seen: ClusterSnapshot, member: Member) -> Json:
    held = len(seen.topology.partitions_of(member.number))
    told = {
        "id": member.id,
        "address": member.address,
        "page": http_address(member.address),
        "rack": member.rack,
        "state": seen.states[member.number],
        "share": round(held / seen.topology.partitions, 3),
    }
    work = seen.living.get(member.number)
    if work is None:
        return told
    status = work.status
    answered = sum(sum(each.counts) for each in work.operations)
    return told | {
        "why": status.why,
        "version": status.version,
        "records": status.records,
        "bytes": status.bytes,
        "free_bytes": status.free_bytes,
        "load": round(work.busy, 3) if work.seconds else None,
        "per_s": round(answered / max(work.seconds, 1e-3), 1),
        "memory_bytes": work.memory_bytes,
        "free_memory_bytes": work.free_memory_bytes,
        "unproven": status.unproven_partitions,
    }


def _under_way(seen: ClusterSnapshot) -> list[Json]:
    """Return what the cluster is at beside its clients, with what it waits for."""
    topology, living = seen.topology, seen.living.values()
    statuses = [work.status for work in living]
    moving = len(_moving(topology))
    hints = sum(status.pending_hints for status in statuses)
    now_ms = wall_ms()
    told_hints = [
        f"{count:,} for {owner}, since {_ago(now_ms - oldest_ms)}"
        for owner, count, oldest_ms in holders_of_hints(seen)
    ]
    return [
        _task("Writes kept for nodes that are away", hints, told_hints),
        _task("Partitions that move", moving, list(seen.waits)),
        _task("Partitions being compared", sum(each.exchanges for each in living), []),
        _task(
            "Partitions not compared yet", sum(each.unproven_partitions for each in statuses), []
        ),
        _task(
            "Keys with open conflicts",
            max((each.open_conflicts for each in statuses), default=0),
            [],
        ),
    ]


def _task(what: str, count: int, lines: list[str]) -> Json:
    return {"what": what, "count": count, "lines": lines}


def _ago(ms: int) -> str:
    seconds = max(0, ms) // 1_000
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


def _keys(seen: ClusterSnapshot) -> list[Json]:
    """Return the busiest keys of all nodes together."""
    per_s = Counter[tuple[str, bytes, bytes]]()
    for work in seen.living.values():
        for each in work.keys:
            per_s[each.keyspace, each.collection, each.key] += each.per_s  # type: ignore[assignment]
    total = OperationRates.together(seen.work.values()).per_s
    return [
        {
            "keyspace": keyspace,
            "collection": _text(collection),
            "key": _text(key),
            "per_s": round(rate, 1),
            "share": round(min(1.0, rate / total), 3) if total else 0.0,
        }
        for (keyspace, collection, key), rate in per_s.most_common(_KEYS)
    ]


def _text(name: bytes) -> str:
    """Return a name as text: what is none of it, or would not be seen, is escaped."""
    text = name.decode(errors="backslashreplace")
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _ring(topology: Topology) -> Json:
    """Return the owners, sector by sector, as places in the list of nodes."""
    places = {member.number: place for place, member in enumerate(topology.members)}
    step = max(1, topology.partitions // _SECTORS)
    return {
        "partitions": topology.partitions,
        "rows": [
            [places[number] for number in topology.row(partition, topology.replicas)]
            for partition in range(0, topology.partitions, step)
        ],
        "moving": sorted({partition // step for partition in _moving(topology)}),
    }


def _moving(topology: Topology) -> set[int]:
    """Return the partitions whose copies move, or are to."""
    begun = {transfer.partition for transfer in topology.transfers}
    return begun | {goal.partition for goal in topology.goals}
