"""Finds what is wrong with this node while it still accepts requests, for status, log and metrics.

kvnode.core.membership.liveness.symptoms judges the counters, and kvnode.reports.ailments presents
the result. The reasons for which a node refuses requests are in kvnode.runtime.admin.readiness.
Requests avoid the peers that this node has found to be slow.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from kvnode.core.membership.liveness.disk_stall import SLOW_SYNC_US
from kvnode.core.membership.liveness.symptoms import SAMPLE_S, Counters, Symptoms
from kvnode.core.node import Node
from kvnode.reports import ailments
from kvnode.runtime.load import waited_seconds
from kvnode.runtime.peers.links import Links
from kvnode.runtime.pump import Pump
from kvnode.runtime.ticker import Ticker
from kvnode.storage.port import Engine
from kvproto.kv_pb2 import Ailment
from kvproto.text.formatting import FEW, count, listed

log = logging.getLogger(__name__)


class Diagnosis(Collector):
    """Samples the node's counters, and logs each ailment when it begins and when it ends."""

    def __init__(self, node: Node, engine: Engine, pump: Pump, links: Links) -> None:
        self._node, self._engine, self._pump, self._links = node, engine, pump, links
        self._symptoms = Symptoms(self._counters())
        self._logged: dict[tuple[str, str], Ailment] = {}

    async def run(self, ticker: Ticker) -> None:
        """Take samples until cancelled."""
        while True:
            await ticker.sleep(SAMPLE_S)
            self._symptoms.sample(self._counters())
            self._symptoms.compare_clocks(self._clock_differences())
            self._log_changes()
            self._links.avoid(self._symptoms.slow_peers(), self._node.coordinator)

    def ailments(self) -> Iterator[Ailment]:
        """Yield the node's current ailments."""
        symptoms = self._symptoms
        if losses := self._node.replica.proofs.lost.losses():
            yield Ailment(kind=ailments.LOST_DATA, text=f"may lack {ailments.lost_keys(losses)}")
        if self._engine.is_full:
            store = "memory store" if self._node.limits.memory_store_bytes else "disk"
            yield Ailment(kind=ailments.FULL_DISK, text=f"has a full {store}, and refuses puts")
        if symptoms.slow_disk.is_lasting:
            text = f"has a slow disk: most syncs take over {SLOW_SYNC_US // 1_000} ms"
            yield Ailment(kind=ailments.SLOW_DISK, text=text)
        if symptoms.stalls:
            text = f"has a disk that stalled {count(symptoms.stalls, 'time')} in the last minute"
            yield Ailment(kind=ailments.STALLING_DISK, text=text)
        if symptoms.starved.is_lasting:
            text = "is starved of CPU time: its process is often kept from running"
            yield Ailment(kind=ailments.STARVED, text=text)
        if rivals := symptoms.clock_ahead_ms:
            ahead_ms = min(rivals.values(), key=abs)
            how = f"{abs(ahead_ms) / 1_000:,.0f} s {'ahead of' if ahead_ms > 0 else 'behind'}"
            text = f"has a clock that is {how} {listed(sorted(rivals), FEW)}"
            yield Ailment(kind=ailments.SKEWED_CLOCK, text=text)
        for peer, symptom in symptoms.slow_links.items():
            if symptom.is_lasting:
                text = f"often gets late responses to its heartbeats from {peer}"
                yield Ailment(kind=ailments.SLOW_LINK, text=text, peer=peer)
        if any(x.number == self._node.number for x in self._node.proposer.awaiting_recovery()):
            text = "has lost its disk and its vote, and too few members remain to restore the vote"
            yield Ailment(kind=ailments.LOST_VOTE, text=text)
        elif symptoms.behind.is_lasting or not self._node.replica.is_proven:
            yield Ailment(kind=ailments.CATCHING_UP, text="is catching up with the other replicas")

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the ailments of the latest sample for one scrape. Any thread may call this."""
        family = GaugeMetricFamily(
            "kvnode_ailment",
            "1 while this node has an ailment of this kind, such as a slow disk or a skewed clock.",
            labels=("kind",),
        )
        current = {kind for kind, _ in self._logged}
        for kind in ailments.KINDS:
            family.add_metric((kind,), float(kind in current))
        yield family

    def _log_changes(self) -> None:
        before, self._logged = self._logged, {(x.kind, x.peer): x for x in self.ailments()}
        for name, each in self._logged.items():
            if name not in before:
                level = logging.INFO if each.kind == ailments.CATCHING_UP else logging.WARNING
                log.log(level, "ailment kind=%s note=this node %s", each.kind, each.text)
        for kind, peer in before:
            if (kind, peer) not in self._logged:
                log.info("ailment_ended kind=%s%s", kind, peer and f" peer={peer}")

    def _clock_differences(self) -> dict[str, int]:
        """Return how far this node's clock is ahead of each reachable peer's.

        Clocks that are off by more than `max_skew_ms` are left out, since they are reported anyway.
        """
        skews, reachable = self._node.skews, self._node.coordinator.reachable
        return {
            peer.id: peer.clock_difference.ahead_ms
            for peer in self._links.peers.values()
            if peer.number in reachable and peer.number not in skews.wrong and not skews.is_off
        }

    def _counters(self) -> Counters:
        return Counters(
            elapsed_s=time.monotonic(),
            ran_s=time.process_time(),
            waited_s=waited_seconds(),
            stopped_s=self._links.detector.stalled_us / 1e6,
            syncs=self._pump.syncs,
            slow_syncs=self._links.disk_stall.slow_syncs,
            fetched_keys=self._node.background.schedule.fetched_keys,
            delays=self._links.delays(),
            stalls=self._links.disk_stall.stalls,
            long_stalls=self._links.disk_stall.long_stalls,
        )
