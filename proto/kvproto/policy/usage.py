"""Combines the nodes' figures for keyspaces with a size limit, for the CLI and the web UI."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypedDict

from kvproto import kv_pb2


class Usage(TypedDict):
    """A keyspace's figures, on one node or in the cluster."""

    bytes: int
    hits: int
    misses: int
    hit_rate: float | None
    evictions: int
    waiting_tombstones: int


def node_usage(status: kv_pb2.Status) -> dict[str, Usage]:
    """Return the figures in a node's status, by keyspace."""
    return {
        each.name: Usage(
            bytes=each.bytes,
            hits=each.hits,
            misses=each.misses,
            hit_rate=_hit_rate(each.hits, each.misses),
            evictions=each.evictions,
            waiting_tombstones=each.waiting_tombstones,
        )
        for each in status.keyspaces
    }


def cluster_usage(nodes: Iterable[Mapping[str, Usage]]) -> dict[str, Usage]:
    """Add up the nodes' figures. `bytes` is that of the fullest node, as the limit is per node."""
    reports: dict[str, list[Usage]] = {}
    for node in nodes:
        for name, usage in node.items():
            reports.setdefault(name, []).append(usage)
    return {name: _combined(each) for name, each in reports.items()}


def _combined(reports: list[Usage]) -> Usage:
    hits, misses = sum(each["hits"] for each in reports), sum(each["misses"] for each in reports)
    return Usage(
        bytes=max(each["bytes"] for each in reports),
        hits=hits,
        misses=misses,
        hit_rate=_hit_rate(hits, misses),
        evictions=sum(each["evictions"] for each in reports),
        waiting_tombstones=sum(each["waiting_tombstones"] for each in reports),
    )


def _hit_rate(hits: int, misses: int) -> float | None:
    return hits / (hits + misses) if hits or misses else None
