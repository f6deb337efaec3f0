"""Reports this node's view of the other regions, in its status and metrics."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.node import Node
from kvproto import kv_pb2

_LINK_METRICS = (
    ("lag_seconds", "lag_ms", 1e3, "Age of the oldest write that may not have crossed the link"),
    ("reachable_nodes", "reachable_nodes", 1, "Connected nodes that belong"),
    ("round_trip_seconds", "round_trip_us", 1e6, "Round-trip time"),
    ("sent_bytes", "sent_bytes", 1, "Bytes of the frames that this node has sent"),
)
"""Each metric's name, its field of `RegionLink`, that field's divisor, and its description."""
_SAMPLE_STEP_US = 300_000_000
"""The shortest time between two samples of free space, and from which a rate is computed."""
_FORECAST_SPAN_US = 6 * 3_600_000_000
_DAY_US = 86_400_000_000


class RegionReport(Collector):
    """Computes the figures of regions. Scrapes call it from another thread."""

    def __init__(
        self,
        node: Node,
        sent_bytes: Mapping[str, int],
        now_us: Callable[[], Instant],
        *,
        reserve_bytes: int = 0,
    ) -> None:
        self._reserve_bytes = reserve_bytes
        self._node = node
        self._sent_bytes = sent_bytes
        self._now_us = now_us
        self._forecast = DiskForecast(self._usable_bytes(), now_us())

    def status(self) -> kv_pb2.Status:
        """Return a status with only the fields about regions. It is empty with one region."""
        node, topology = self._node, self._node.topology
        others: dict[str, set[NodeNumber]] = {}
        for member in topology.members:
            if topology.is_remote(node.number, member.number):
                others.setdefault(member.region, set()).add(member.number)
        if not others:
            return kv_pb2.Status()
        links = [self._link(region, peers) for region, peers in others.items()]
        is_cut = not all(link.reachable_nodes for link in links)
        return kv_pb2.Status(
            region=topology.region_of[node.number],
            region_links=links,
            blocked_tombstones=node.background.reaper.tombstones if is_cut else 0,
            disk_days_left=self._forecast.days_left(self._usable_bytes(), self._now_us()),
        )

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics for one scrape."""
        status = self.status()
        for name, field, divisor, text in _LINK_METRICS:
            kind = CounterMetricFamily if name == "sent_bytes" else GaugeMetricFamily
            help_text = f"{text} to the region `peer_region`. `own_region` is this node's."
            family = kind(f"kvnode_region_{name}", help_text, labels=("own_region", "peer_region"))
            for link in status.region_links:
                if (value := getattr(link, field)) or field != "round_trip_us":  # 0 is unknown.
                    family.add_metric((status.region, link.region), value / divisor)
            yield family
        yield GaugeMetricFamily(
            "kvnode_region_blocked_tombstones",
            "Tombstones that this node cannot reap, while a whole region is unreachable.",
            status.blocked_tombstones,
        )
        yield GaugeMetricFamily(
            "kvnode_region_disk_days_left",
            "Days until this node refuses puts, at the rate of the last six hours. It is infinite "
            "if the disk is not filling, or if the cluster has one region.",
            status.disk_days_left if status.HasField("disk_days_left") else math.inf,
        )

    def _link(self, region: str, peers: set[NodeNumber]) -> kv_pb2.RegionLink:
        node = self._node
        lag = node.background.holdings.lag.behind(peers, self._now_us())
        reachable, round_trips_us = peers & node.coordinator.reachable, node.replica.round_trips_us
        return kv_pb2.RegionLink(
            region=region,
            lag_ms=lag.microseconds // 1_000,
            is_lag_partial=lag.is_partial,
            nodes=len(peers),
            reachable_nodes=len(reachable),
            round_trip_us=max((round_trips_us.get(peer, 0) for peer in reachable), default=0),
            sent_bytes=self._sent_bytes.get(region, 0),
        )

    def _usable_bytes(self) -> int:
        return self._node.rebalancer.disk_usage().free_bytes - self._reserve_bytes


class DiskForecast:
    """Estimates when a node's disk will be full, from its free space over the last hours.

    It takes a sample at startup and whenever it is consulted, so it needs no timer.
    """

    def __init__(self, free_bytes: int, now: Instant) -> None:
        self._samples = [(now, free_bytes)]
        """Two threads use this list, so it is replaced and never modified."""

    def days_left(self, free_bytes: int, now: Instant) -> float | None:
        """Return the days until no space is free, or None unless the free space is shrinking."""
        samples = self._samples
        if now - samples[-1][0] >= _SAMPLE_STEP_US:
            old = sum(now - at >= _FORECAST_SPAN_US for at, _ in samples)
            self._samples = samples = [*samples[max(0, old - 1) :], (now, free_bytes)]
        since, before = samples[0]
        if now - since < _SAMPLE_STEP_US or before <= free_bytes:
            return None
        return max(0, free_bytes) / (before - free_bytes) * (now - since) / _DAY_US
