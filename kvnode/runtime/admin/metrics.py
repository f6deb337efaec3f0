"""Figures of a node's work, for its metrics, named as Prometheus has it.

Laws: reading them costs no turn; a thread of its own reads them; what was released keeps its name.
Tests: tests/unit/runtime/admin/test_metrics.py, tests/unit/runtime/lifecycle/test_server.py. Left
out: those of upkeep (kvnode.runtime.admin.service), and who asks (kvnode.runtime.admin.http).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import accumulate

from prometheus_client.core import HistogramMetricFamily
from prometheus_client.registry import Collector

from kvnode.core.node import Node
from kvnode.runtime.admin.convergence import Figure
from kvnode.runtime.clients.latencies import BOUNDS_US, Latencies
from kvnode.runtime.clients.service import ClientService
from kvnode.runtime.load import busy_seconds
from kvnode.runtime.peers.links import Links
from kvnode.runtime.pump import Pump
from kvnode.storage.engine import RocksEngine


def figures_of(
    node: Node, pump: Pump, links: Links, clients: ClientService, engine: RocksEngine
) -> Iterable[Figure]:
    """Yield what the parts of a node tell."""
    yield "gauge", "proven", "1 if this node's reads count.", float(node.replica.is_proven)
    yield "gauge", "epoch", "Epoch of the topology in force.", node.topology.epoch
    yield "gauge", "peers_up", "Peers that are linked.", len(node.coordinator.reachable)
    silent = len(node.coordinator.suspects)
    yield "gauge", "peers_silent", "Linked peers that are gone around.", silent
    unanswered = sum(peer.in_flight.unanswered for peer in [*links.peers.values()])
    yield "gauge", "requests_unanswered", "Sent to peers, and not answered yet.", unanswered
    yield "gauge", "operations_in_flight", "Coordinated here.", node.coordinator.in_flight
    yield "counter", "operations", "Clients' operations taken.", clients.operations
    gate = clients.gate
    yield "gauge", "operations_waiting", "Clients' operations that wait.", gate.waiting
    yield "counter", "operations_refused", "Clients' operations refused by load.", gate.refused
    yield "counter", "hedges", "Extra requests for late owners.", node.coordinator.hedges
    yield "counter", "turns", "Turns of the core.", pump.turns
    yield "counter", "events", "Events that turns took.", pump.events
    yield "counter", "writes", "Write batches given to the store.", engine.written
    readers = pump.cold_reads.readers
    yield "gauge", "records_awaited", "Records that the disk is asked for.", readers.waiting
    yield "counter", "records_from_disk", "Records that operations waited for.", readers.read
    yield "gauge", "records", "Records held.", node.replica.trees.census.records
    yield "gauge", "store_bytes", "Bytes on disk.", engine.size_bytes()
    yield "gauge", "disk_free_bytes", "Free on that disk.", engine.free_bytes
    yield "counter", "busy_seconds", "In which the node's thread had work.", busy_seconds()


class Timings(Collector):
    """How long clients' operations take."""

    _BOUNDS = (*(f"{us / 1_000_000:g}" for us in BOUNDS_US), "+Inf")

    def __init__(self, latencies: Latencies) -> None:
        self._latencies = latencies

    def collect(self) -> Iterator[HistogramMetricFamily]:
        """Yield the histograms, for a scrape."""
        family = HistogramMetricFamily(
            "kvnode_operation_duration_seconds",
            "From when a client's request was read until its answer was known.",
            labels=("operation", "outcome"),
        )
        for operation, outcome, histogram in self._latencies:
            buckets = list(zip(self._BOUNDS, accumulate(histogram.counts), strict=True))
            family.add_metric((operation, outcome), buckets, histogram.total_us / 1e6)
        yield family
