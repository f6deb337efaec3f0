"""Combines the nodes' reports about other regions, for `kvnode status` and the web UI."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from kvproto import kv_pb2
from kvproto.text.formatting import count, elapsed, size

_LAGGING_S = 300
"""A greater lag is reported as a problem. A healthy link's lag is about one anti-entropy round."""


class LinkSummary(NamedTuple):
    """One region's view of another. The fields are those of `kvnode status --json`."""

    region: str
    peer_region: str
    nodes: int
    reachable_nodes: int
    lag_s: float
    is_lag_partial: bool
    round_trip_ms: float
    sent_bytes: int

    @property
    def lag(self) -> str:
        """The lag as text."""
        return ("at least " if self.is_lag_partial else "") + elapsed(self.lag_s)

    def cells(self) -> list[str]:
        """Return the link's name, reachable nodes, lag, round trip and traffic as text."""
        return [
            f"{self.region} to {self.peer_region}",
            f"{self.reachable_nodes} of {self.nodes}",
            self.lag,
            f"{self.round_trip_ms:.0f} ms" if self.round_trip_ms else "-",
            size(self.sent_bytes),
        ]


def summarize(statuses: Iterable[kv_pb2.Status]) -> list[LinkSummary]:
    """Return one summary for each ordered pair of regions on which some node reports."""
    reports: dict[tuple[str, str], list[kv_pb2.RegionLink]] = {}
    for status in statuses:
        for link in status.region_links:
            reports.setdefault((status.region, link.region), []).append(link)
    return [
        LinkSummary(
            *pair,
            nodes=max(each.nodes for each in links),
            reachable_nodes=max(each.reachable_nodes for each in links),
            lag_s=max(each.lag_ms for each in links) / 1_000,
            is_lag_partial=any(each.is_lag_partial for each in links),
            round_trip_ms=max(each.round_trip_us for each in links) / 1_000,
            sent_bytes=sum(each.sent_bytes for each in links),
        )
        for pair, links in sorted(reports.items())
    ]


def problems(statuses: Sequence[kv_pb2.Status]) -> Iterator[tuple[str, str]]:
    """Yield what is wrong between the regions and what to do, once for each pair of regions."""
    worst: dict[frozenset[str], LinkSummary] = {}
    for link in sorted(summarize(statuses), key=lambda each: (each.reachable_nodes, -each.lag_s)):
        worst.setdefault(frozenset((link.region, link.peer_region)), link)
    for link in worst.values():
        if not link.reachable_nodes:
            yield (
                f"Region {link.region} cannot reach region {link.peer_region} (lag: {link.lag})",
                (
                    "Both may still be serving `local` requests. Requests at `each` fail, and "
                    "`global` requests and conditional writes need a majority of all replicas. "
                    "Restore the link or the nodes, and the regions catch up by themselves."
                ),
            )
        elif link.lag_s > _LAGGING_S:
            yield (
                f"The lag between regions {link.region} and {link.peer_region} is {link.lag}",
                (
                    "Newer writes may exist in only one of them. This is expected while they "
                    "catch up after a cut. Otherwise look for a stopped node or a saturated link."
                ),
            )
    if blocked := max((status.blocked_tombstones for status in statuses), default=0):
        days = [
            (each.disk_days_left, each.node) for each in statuses if each.HasField("disk_days_left")
        ]
        todo = "They are kept until every region is back, so that no deleted key returns."
        if days:
            left, node = min(days)
            todo += f" At the recent rate, the disk of {node} is full in {left:,.1f} days."
        yield f"Up to {count(blocked, 'tombstone')} per node cannot be reaped", todo
