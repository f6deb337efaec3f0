"""The Prometheus metrics for a node's requests, peers and store.

The metrics are read directly from another thread, without involving the node's main loop. Released
metrics keep their names. kvnode.runtime.admin.service adds the metrics of background work.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import accumulate

from prometheus_client.core import HistogramMetricFamily
from prometheus_client.registry import Collector

from kvnode.core.node import Node
from kvnode.core.requests.conditional.proposer import ProposerStats
from kvnode.runtime.admin.compactions import reclaimable_bytes
from kvnode.runtime.admin.convergence import Metric
from kvnode.runtime.clients.feeds import FeedService
from kvnode.runtime.clients.latencies import BOUNDS_US, Latencies
from kvnode.runtime.clients.service import ClientService
from kvnode.runtime.load import busy_seconds
from kvnode.runtime.peers.links import Links
from kvnode.runtime.pump import Pump
from kvnode.storage.engine import RocksEngine
from kvnode.storage.memory_store import MemoryStore


def node_metrics(
    node: Node, pump: Pump, links: Links, clients: ClientService, engine: RocksEngine | MemoryStore
) -> Iterable[Metric]:
    """Yield the metrics of the node's components."""
    yield (
        "gauge",
        "proven",
        (
            "1 if this node is up to date in all its partitions, so that its reads count towards "
            "quorums."
        ),
        float(node.replica.is_proven),
    )
    yield (
        "gauge",
        "epoch",
        ("Epoch (version) of the topology that this node uses."),
        node.topology.epoch,
    )
    yield (
        "gauge",
        "peers_up",
        ("Peers that this node is connected to."),
        len(node.coordinator.reachable),
    )
    silent = len(node.coordinator.suspects)
    yield (
        "gauge",
        "peers_silent",
        ("Connected peers that are suspected of failure and are bypassed."),
        silent,
    )
    unanswered = sum(peer.in_flight.unanswered for peer in [*links.peers.values()])
    yield "gauge", "requests_unanswered", "Requests sent to peers and not yet answered.", unanswered
    yield (
        "gauge",
        "operations_in_flight",
        ("Client operations that this node is coordinating."),
        node.coordinator.in_flight,
    )
    yield "counter", "operations", "Client operations received.", clients.operations
    gate = clients.gate
    yield (
        "gauge",
        "operations_waiting",
        ("Client operations queued by admission control."),
        gate.waiting,
    )
    yield (
        "counter",
        "operations_refused",
        ("Client operations rejected because of overload."),
        gate.refused,
    )
    yield (
        "counter",
        "hedges",
        ("Extra (hedged) requests sent because a replica was slow."),
        node.coordinator.hedges,
    )
    yield (
        "counter",
        "weak_writes",
        "Writes whose quorum needed a fallback node, or a replica that is catching up.",
        node.coordinator.weak_writes,
    )
    yield from _conditional_metrics(node.coordinator.conditional.stats)
    yield from _feed_metrics(clients.feeds)
    journal_bytes = node.replica.journal.size
    yield "gauge", "feed_journal_bytes", "Size of the change feed's journal.", journal_bytes
    yield "counter", "turns", "Iterations of the node's event processing loop.", pump.turns
    yield "counter", "events", "Events handled by the node's event processing loop.", pump.events
    yield "counter", "writes", "Write batches submitted to the store.", engine.written
    readers = pump.cold_reads.readers
    yield (
        "gauge",
        "records_awaited",
        ("Records that operations are waiting to read from disk."),
        readers.waiting,
    )
    yield (
        "counter",
        "records_from_disk",
        ("Records that had to be read from disk for an operation."),
        readers.read,
    )
    yield "gauge", "records", "Records stored on this node.", node.replica.trees.census.records
    yield "gauge", "store_bytes", "Bytes of the store, on disk or in memory.", engine.size_bytes()
    text = "Estimated bytes of deleted and overwritten data that a compaction would free."
    yield "gauge", "store_reclaimable_bytes", text, reclaimable_bytes(node, engine)
    yield (
        "gauge",
        "disk_free_bytes",
        ("Free bytes on the store's disk, or within memory_store_bytes."),
        engine.free_bytes,
    )
    text = "The node refuses puts while kvnode_disk_free_bytes is below this."
    yield "gauge", "disk_reserve_bytes", text, engine.reserve_bytes
    yield "counter", "busy_seconds", "Seconds that the node's main thread was busy.", busy_seconds()


def _feed_metrics(feeds: FeedService) -> Iterable[Metric]:
    """Yield the metrics of the calls of the change feed that this node has coordinated."""
    yield "gauge", "feed_calls", "Change feed calls that are running or waiting.", feeds.in_flight
    for name, text, count in (
        ("feed_pages", "Pages of the change feed that this node has returned.", feeds.pages),
        ("feed_changes", "Changes in the pages that this node has returned.", feeds.events),
        ("feed_cursors_expired", "Change feed calls with expired cursors.", feeds.expired_cursors),
        ("feed_calls_refused", "Change feed calls rejected as too many.", feeds.refused),
    ):
        yield "counter", name, text, count


def _conditional_metrics(stats: ProposerStats) -> Iterable[Metric]:
    """Yield the metrics of the conditional operations for which this node was the proposer."""
    for name, text, count in (
        (
            "conditions_failed",
            "Attempts of conditional writes that this node decided, and whose condition was false.",
            stats.failed_conditions,
        ),
        (
            "conditional_prepares",
            "Paxos PREPARE rounds (quorum reads) that this node began for conditional calls.",
            stats.prepares,
        ),
        (
            "conditional_accepts",
            "Paxos ACCEPT rounds (quorum writes) that this node began for conditional calls.",
            stats.accepts,
        ),
        (
            "conditional_retries",
            "Paxos rounds for conditional calls that were refused or timed out, and began again.",
            stats.retries,
        ),
        (
            "conditional_ballots",
            "Paxos ballots that this node took in order to become the proposer of a partition.",
            stats.ballots,
        ),
    ):
        yield "counter", name, text, count


class Timings(Collector):
    """Exports the latency histograms of client operations."""

    _BOUNDS = (*(f"{us / 1_000_000:g}" for us in BOUNDS_US), "+Inf")

    def __init__(self, latencies: Latencies) -> None:
        self._latencies = latencies

    def describe(self) -> Iterator[HistogramMetricFamily]:
        """Yield the metric without samples, so that a scrape of other metrics skips this costly
        one.
        """
        yield HistogramMetricFamily(
            "kvnode_operation_duration_seconds",
            "Latency of client operations, from reading the request to having the result.",
            labels=("operation", "outcome"),
        )

    def collect(self) -> Iterator[HistogramMetricFamily]:
        """Yield the histograms for one scrape."""
        (family,) = self.describe()
        for operation, outcome, histogram in self._latencies:
            buckets = list(zip(self._BOUNDS, accumulate(histogram.counts), strict=True))
            family.add_metric((operation, outcome), buckets, histogram.total_us / 1e6)
        yield family
