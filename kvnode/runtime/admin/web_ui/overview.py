"""Collects the state of all members and builds the JSON document that the web UI shows.

    GET /cluster.json[?epoch=E]    omits the ring if the topology's epoch is still E

The document is private to the web UI and changes with it. Scripts should use
`kvnode status --json` or `/metrics`.

Invariants:
- A dead or unresponsive member delays the response by no more than a short timeout.
- Members are polled at most about once a second, however many browsers are open. Those of a large
  cluster are polled less often, so that the node's cost stays the same.
- Names chosen by users are sent as plain text, with control characters escaped.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from google.protobuf.message import DecodeError

from kvnode.core.jobs.rebalance.blockers import waiting
from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.core.ring.headroom import FailureImpact, Health, ReplicaOverlap, location
from kvnode.core.ring.topology import Keyspace, Member, Topology
from kvnode.reports import region_links
from kvnode.runtime.admin.web_ui.event_log import merge_events
from kvnode.runtime.admin.web_ui.findings import findings, headline
from kvnode.runtime.admin.web_ui.key_text import escape
from kvnode.runtime.admin.web_ui.snapshot import (
    DOWN,
    SILENT,
    ClusterSnapshot,
    OperationRates,
    pending_hints,
)
from kvnode.runtime.admin.web_ui.timeline import HOUR_STEP_S, chart
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.settings.toml import http_address
from kvproto import page_pb2
from kvproto.policy.usage import cluster_usage, node_usage
from kvproto.text.formatting import elapsed
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import TLS

_POLL_TIMEOUT_S = 0.8
_FRESH_S = 0.9
_MEMBER_S = 0.05
"""A snapshot also stays in use for this many seconds for each member."""
_KEYS = 10
_SECTORS = 1_024
"""The most sectors in the web UI's drawing of the token ring. Smaller ones would not be visible."""

Json = dict[str, Any]


class Overview:
    """Polls the members on behalf of the web UI. Runs on the node's event loop."""

    def __init__(
        self,
        node: Node,
        work: Callable[[], page_pb2.Work],
        address_of: Callable[[Member], str],
        key_counts: Callable[[], Mapping[str, int]],
        *,
        tls: TLS | None = None,
    ) -> None:
        """Create an overview for a node.

        Args:
            node: The local node.
            work: Returns the local node's status and activity.
            address_of: Returns the address at which this node reaches a member.
            key_counts: Returns the estimated number of keys by keyspace, where it is known.
            tls: The credentials for connections to other members, if the cluster uses TLS.
        """
        self._tls = tls
        self._node = node
        self._work = work
        self._address_of = address_of
        self._key_counts = key_counts
        self._overlap = ReplicaOverlap.of(node.topology)
        self._polling: asyncio.Task[ClusterSnapshot] | None = None
        self._polled_at = 0.0

    async def collect(self, known_epoch: int = -1) -> Json:
        """Return the JSON document, polling the members unless a recent snapshot exists."""
        now = asyncio.get_running_loop().time()
        fresh_s = max(_FRESH_S, _MEMBER_S * len(self._node.topology.members))
        if self._polling is None or now - self._polled_at > fresh_s:
            self._polling, self._polled_at = asyncio.create_task(self._take_snapshot()), now
        cluster = await asyncio.shield(self._polling)
        document, counts = to_json(cluster, self._node.number, known_epoch), self._key_counts()
        for keyspace in document["keyspaces"]:
            keyspace["estimated_keys"] = counts.get(keyspace["name"])
        return document

    async def _take_snapshot(self) -> ClusterSnapshot:
        topology = self._node.topology
        if self._overlap.topology is not topology:
            self._overlap = ReplicaOverlap.of(topology)
        others = [each for each in topology.members if each.number != self._node.number]
        answers = await asyncio.gather(*map(self._poll, others))
        responses: dict[NodeNumber, page_pb2.Work | str] = {self._node.number: self._work()}
        responses |= {each.number: answer for each, answer in zip(others, answers, strict=True)}
        return ClusterSnapshot(
            topology, responses, self._overlap, waiting(topology, self._node.rebalancer.view)
        )

    async def _poll(self, member: Member) -> page_pb2.Work | str:
        address = self._address_of(member)
        tls = None if self._tls is None else self._tls.of_node(member.id)
        # Connecting to another region, the TLS handshake and the call each take round trips.
        timeout_s = _POLL_TIMEOUT_S + 4e-6 * self._node.replica.round_trips_us.get(member.number, 0)
        try:
            path = "/kvnode.v1.Page/GetWork"
            data = await call_unary(address, path, b"", timeout_s=timeout_s, tls=tls)
            work = page_pb2.Work.FromString(data)
        except StreamEnded as ended:
            return DOWN if ended.status.code is Code.UNAVAILABLE else SILENT
        except DecodeError:
            return SILENT
        return work if work.status.node == member.id else DOWN


# ---- as JSON -------------------------------------------------------------------------------------


def to_json(cluster: ClusterSnapshot, own: NodeNumber, known_epoch: int = -1) -> Json:
    """Convert a snapshot to the JSON document, as served by the node numbered `own`."""
    topology, found = cluster.topology, findings(cluster)
    urgency, title, text = headline(cluster, found)
    document = {
        "cluster": topology.name,
        "node": _name(topology, own),
        "epoch": topology.epoch,
        "urgency": urgency,
        "title": title,
        "text": text,
        "findings": [each._asdict() for each in found],
        "headroom": [_impact(topology, impact) for impact in cluster.impacts],
        "groups": _groups(cluster),
        "fatal_failures": str(cluster.overlap.fatal),
        "work": _work(cluster),
        "nodes": [_node(cluster, member) for member in topology.members],
        "under_way": _background_tasks(cluster, own),
        "events": merge_events(cluster.living.values()),
        "keys": _keys(cluster),
        "partitions": _partitions(cluster, topology.keyspaces)
        | {"rebalancing": len(_moving(topology))},
        "ring_health": _ring_health(cluster),
        "keyspaces": _keyspaces(cluster),
        "storage": _storage(cluster),
    }
    if links := region_links.summarize(work.status for work in cluster.living.values()):
        document["region_links"] = [link.cells() for link in links]
    if known_epoch != topology.epoch:
        document["ring"] = _ring(topology)
    return document


def _name(topology: Topology, number: NodeNumber) -> str:
    member = topology.by_number(number)
    return "" if member is None else member.id


def _impact(topology: Topology, impact: FailureImpact) -> Json:
    return {
        "rack": impact.rack,
        "nodes": [_name(topology, number) for number in impact.nodes],
        "load": round(impact.load, 3),
        "busiest": _name(topology, impact.busiest),
        "unread": impact.unavailable,
    }


def _groups(cluster: ClusterSnapshot) -> list[Json]:
    """Describe each placement group by its nodes and the health of its worst partition."""
    worst: dict[NodeNumber, Health] = {}
    for row, state in {*zip(cluster.topology.owner_numbers, cluster.health, strict=True)}:
        for node in row:
            worst[node] = max(state, worst.get(node, state))
    return [
        {
            "nodes": [_name(cluster.topology, number) for number in group],
            "health": max(worst[number] for number in group).name.lower(),
        }
        for group in cluster.overlap.groups
    ]


def _work(cluster: ClusterSnapshot) -> Json:
    histories = [work.history for work in cluster.living.values()]
    length = max(map(len, histories), default=0)
    history = [0] * length
    for each in histories:
        for back, count in enumerate(reversed(each), 1):
            history[-back] += count
    operations = {"all": OperationRates.together(cluster.work.values()), **cluster.work}
    return {
        "history": history,
        "minute": chart((work.minute for work in cluster.living.values()), 1),
        "hour": chart((work.hour for work in cluster.living.values()), HOUR_STEP_S),
        "uncharted": [
            member.id for member in cluster.topology.members if member.number not in cluster.living
        ],
        "operations": [
            {
                "operation": operation,
                "per_s": round(done.per_s, 1),
                "p50_ms": round(done.quantile_ms(0.5), 2),
                "p99_ms": round(done.quantile_ms(0.99), 2),
                "failed_per_s": round(sum(done.failures.values()), 2),
            }
            for operation, done in operations.items()
        ],
    }


def _node(cluster: ClusterSnapshot, member: Member) -> Json:
    held = len(cluster.topology.partitions_of(member.number))
    document = {
        "id": member.id,
        "address": member.address,
        "page": http_address(member.address),
        "rack": location(cluster.topology, member),
        "state": cluster.states[member.number],
        "offline": member.number not in cluster.online,
        "share": round(held / cluster.topology.partitions, 3),
    }
    if (outage := cluster.outage(member.number)) is not None:
        document["outage"] = {"seconds": int(outage.seconds), "is_exact": outage.is_exact}
    work = cluster.living.get(member.number)
    if work is None:
        return document
    status = work.status
    answered = sum(sum(each.counts) for each in work.operations)
    return document | {
        "why": status.why,
        "version": status.version,
        "records": status.records,
        "bytes": status.bytes,
        "reclaimable_bytes": status.reclaimable_bytes,
        "free_bytes": status.free_bytes,
        "load": round(work.busy, 3),
        "per_s": round(answered / max(work.seconds, 1e-3), 1),
        "memory_bytes": work.memory_bytes,
        "free_memory_bytes": work.free_memory_bytes,
        "unproven": status.unproven_partitions,
    }


def _partitions(cluster: ClusterSnapshot, keyspaces: Iterable[Keyspace]) -> Json:
    """Count the healthy, degraded and unavailable partitions of some keyspaces."""
    counts = cluster.readable.partitions_by_health(cluster.online, keyspaces)
    return {"total": counts.total()} | {health.name.lower(): counts[health] for health in Health}


def _keyspaces(cluster: ClusterSnapshot) -> list[Json]:
    """Describe the keyspaces. Those with the same n, r and level have the same health."""
    by_quorum = {(each.n, each.r, each.consistency): each for each in cluster.topology.keyspaces}
    partitions = {quorum: _partitions(cluster, [each]) for quorum, each in by_quorum.items()}
    usage = cluster_usage(node_usage(work.status) for work in cluster.living.values())
    return [
        {
            "name": each.name,
            "n": each.n,
            "r": each.r,
            "w": each.w,
            "sloppy": each.sloppy,
            "resolve": each.resolve.value,
            "durability": each.durability.value,
            "isolate_commands": each.isolate_commands,
            "ttl_s": each.ttl_s,
            "feed_s": each.feed_s,
            "max_bytes": each.max_bytes,
            "evict": each.evict.value,
            "usage": usage.get(each.name),
            "partitions": partitions[each.n, each.r, each.consistency],
        }
        | ({"consistency": each.consistency.value} if cluster.topology.is_multi_region else {})
        for each in cluster.topology.keyspaces
    ]


def _storage(cluster: ClusterSnapshot) -> Json:
    """Return the disk usage of the responding nodes, and bounds on the estimated number of keys.

    A node counts its records, including tombstones, but not by keyspace. The estimate divides the
    records by the number of replicas that the responding nodes hold of an average key. That number
    depends on the replication factor, so the bounds differ if keyspaces have different factors.
    """
    topology = cluster.topology
    statuses = {
        number: work.status for number, work in cluster.living.items() if number in cluster.online
    }
    records = sum(status.records for status in statuses.values())

    def keys(n: int) -> int:
        rows = cluster.overlap.rows.items()
        replicas = sum(count for row, count in rows for node in row[:n] if node in statuses)
        return round(records * topology.partitions / replicas) if replicas else 0

    estimates = [keys(n) for n in {keyspace.n for keyspace in topology.keyspaces}]
    return {
        "bytes": sum(work.status.bytes for work in cluster.living.values()),
        "keys_min": min(estimates, default=0),
        "keys_max": max(estimates, default=0),
    }


def _background_tasks(cluster: ClusterSnapshot, own: NodeNumber) -> list[Json]:
    """Return the background tasks, each with a count and lines of detail."""
    topology, living = cluster.topology, cluster.living.values()
    statuses = [work.status for work in living]
    moving = len(_moving(topology))
    hints = sum(status.pending_hints for status in statuses)
    now_ms = wall_ms()
    hint_lines = [
        f"{count:,} for {owner}, the oldest written {elapsed((now_ms - oldest_ms) / 1_000)} ago"
        for owner, count, oldest_ms in pending_hints(cluster)
    ]
    return [
        _task("Pending hints", hints, hint_lines),
        _task("Partitions rebalancing", moving, list(cluster.waits)),
        _task("Anti-entropy exchanges", sum(each.exchanges for each in living), []),
        _task("Replicas catching up", sum(each.unproven_partitions for each in statuses), []),
        _open_conflicts(cluster, own),
    ]


def _open_conflicts(cluster: ClusterSnapshot, own: NodeNumber) -> Json:
    """Return the task for the open conflicts, with a view of the key browser if that has any.

    The key browser lists only the conflicts of the node that serves it.
    """
    counts = {number: work.status.open_conflicts for number, work in cluster.living.items()}
    replicas, here = cluster.topology.replicas, counts.get(own, 0)
    # Each of a key's replicas counts its conflict, so both figures are lower bounds.
    keys = max([math.ceil(sum(counts.values()) / replicas), *counts.values()])
    lines = [f"{here:,} of them on this node; kvnode conflicts lists all"] if here < keys else []
    return _task("Keys with open conflicts", keys, lines) | {"view": "open" if here else None}


def _task(what: str, count: int, lines: list[str]) -> Json:
    return {"what": what, "count": count, "lines": lines}


def _keys(cluster: ClusterSnapshot) -> list[Json]:
    """Return the hottest keys, with their rates summed over all nodes."""
    per_s = Counter[tuple[str, bytes, bytes]]()
    for work in cluster.living.values():
        for each in work.keys:
            per_s[each.keyspace, each.collection, each.key] += each.per_s  # type: ignore[assignment]
    total = OperationRates.together(cluster.work.values()).per_s
    return [
        {
            "keyspace": keyspace,
            "collection": escape(collection),
            "key": escape(key),
            "per_s": round(rate, 1),
            "share": round(min(1.0, rate / total), 3) if total else 0.0,
        }
        for (keyspace, collection, key), rate in per_s.most_common(_KEYS)
    ]


def _ring(topology: Topology) -> Json:
    """Return the data for drawing the token ring.

    Each sector lists the replicas of its first partition, as indexes into the node list.
    """
    indexes = {member.number: index for index, member in enumerate(topology.members)}
    step = _sector_size(topology)
    return {
        "partitions": topology.partitions,
        "rows": [
            [indexes[number] for number in topology.current_replicas(partition, topology.replicas)]
            for partition in range(0, topology.partitions, step)
        ],
        "moving": sorted({partition // step for partition in _moving(topology)}),
    }


def _ring_health(cluster: ClusterSnapshot) -> str:
    """Return one letter per ring sector for its worst partition: h(ealthy), d(egraded),
    u(navailable).
    """
    health, step = cluster.health, _sector_size(cluster.topology)
    return "".join("hdu"[max(health[at : at + step])] for at in range(0, len(health), step))


def _sector_size(topology: Topology) -> int:
    """Return the number of partitions in one sector of the ring."""
    return max(1, topology.partitions // _SECTORS)


def _moving(topology: Topology) -> set[int]:
    """Return the partitions that are being rebalanced or are queued for it."""
    begun = {transfer.partition for transfer in topology.transfers}
    return begun | {goal.partition for goal in topology.goals}
