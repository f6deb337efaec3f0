"""The Prometheus metrics of the Redis front end. They are read from another thread."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvnode.redis.execution.table import Availability, Command, all_commands
from kvnode.redis.monitoring.stats import UNKNOWN, CommandStats
from kvnode.redis.state.session import Host
from kvnode.runtime.clients.latencies import OUTCOMES, Latencies

_OPERATIONS: Final = {
    Availability.READ: "redis_read",
    Availability.WRITE: "redis_write",
    Availability.READ_AND_WRITE: "redis_write",
    Availability.COUNTER: "redis_write",
    Availability.MERGE: "redis_write",
    Availability.MAJORITY: "redis_write",
    # Health checks and handshakes would dilute the error rate, and hide the latency of real work.
    Availability.LOCAL: None,
    Availability.AS_QUEUED: None,  # The queued commands count one by one.
}


def operation_of(command: Command) -> str | None:
    """Return the label under which a command counts among the node's operations, if it does."""
    return _OPERATIONS.get(command.availability, "redis_other")


def new_stats(latencies: Latencies) -> CommandStats:
    """Return empty counts for all commands, which also feed the node's latency histograms."""
    labels = {command.name: operation_of(command) for command in all_commands()}
    return CommandStats({name: latencies[each] if each else None for name, each in labels.items()})


class RedisMetrics(Collector):
    """Exports the counts of Redis commands, connections and messages."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics for one scrape."""
        yield from self._commands()
        host, relay, broker = self._host, self._host.relay, self._host.broker
        for name, text, value in (
            ("connections", "Open Redis connections.", len(host.sessions)),
            (
                "latch_holds",
                "Commands and pipelines on this node that hold latches or wait for them.",
                len(host.node.latches.holds),
            ),
            ("subscribers", "Redis connections that have a subscription.", broker.subscriber_count),
            (
                "subscriptions",
                "Subscriptions to Redis channels and patterns.",
                broker.subscriptions,
            ),
            (
                "summary_bytes",
                "Memory of the summaries of large typed keys.",
                host.node.background.summaries.size,
            ),
        ):
            yield GaugeMetricFamily(f"kvnode_redis_{name}", text, value=value)
        for name, text, value in (
            ("connections_accepted", "Redis connections accepted.", host.totals.connections),
            (
                "connections_rejected",
                "Redis connections rejected because the node had too many, or could not serve.",
                host.totals.rejected_connections,
            ),
            (
                "latches_without_majority",
                "Commands and pipelines that were not isolated, for lack of a majority.",
                host.node.latches.without_majority,
            ),
            (
                "messages_published",
                "Messages that clients published on this node.",
                relay.published,
            ),
            (
                "summary_hits",
                "Requests for a size or a rank that the replicas' summaries answered.",
                host.totals.summary_hits,
            ),
            (
                "summary_misses",
                "Requests for a size or a rank for which summaries were missing or differed.",
                host.totals.summary_misses,
            ),
            ("messages_delivered", "Messages sent to subscribers on this node.", broker.delivered),
            (
                "messages_dropped",
                "Published messages that were not sent to a stalled peer, whose queue was full.",
                relay.dropped,
            ),
            (
                "slow_subscribers",
                "Subscribers that were disconnected because they did not read their messages.",
                broker.disconnected,
            ),
        ):
            yield CounterMetricFamily(f"kvnode_redis_{name}", text, value=value)
        reading = CounterMetricFamily(
            "kvnode_redis_reading_commands",
            "Commands that read only this node's replica (own_copy), or needed a quorum read.",
            labels=("source",),
        )
        for source, count in zip(("quorum", "own_copy"), host.totals.reading_commands, strict=True):
            reading.add_metric((source,), count)
        yield reading

    def _commands(self) -> Iterator[Metric]:
        """Yield only the series that have occurred, because all of them would be thousands."""
        calls = CounterMetricFamily(
            "kvnode_redis_commands",
            "Redis commands that have ended or were rejected.",
            labels=("command", "outcome"),
        )
        seconds = CounterMetricFamily(
            "kvnode_redis_command_seconds",
            "Total latency of Redis commands, from starting each to having its reply.",
            labels=("command",),
        )
        for name, counts in self._host.stats:
            for outcome, count in zip(OUTCOMES, counts.outcomes, strict=True):
                if count or (name, outcome) == (UNKNOWN, "invalid_request"):
                    calls.add_metric((name, outcome), count)
            if counts.calls or name == UNKNOWN:
                seconds.add_metric((name,), counts.total_us / 1e6)
        yield calls
        yield seconds
