"""The eviction job, which decides when this node evicts keys, and how many.

The job keeps nothing on disk and agrees on nothing with other nodes. If two nodes both take
themselves for a partition's first healthy replica, at worst too many keys are evicted. It is not
throttled, because it must keep up with the writers. See docs/internals/eviction.md.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from kvnode.core.background_messages import KeysUsed
from kvnode.core.eviction.recency import Recency
from kvnode.core.eviction.removal import Remover
from kvnode.core.eviction.runner import RETRY_US, Runner, Steps
from kvnode.core.eviction.sampling import Candidate, Sample
from kvnode.core.eviction.shares import Share, share_of
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Message, Needs, Registry, Service, Tick
from kvnode.core.keys import StorageKey
from kvnode.core.messages import Instant, NodeNumber, ReplicaReadReply, Scanned
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.replica.live_bytes import KeyspaceBytes
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Evict, Keyspace
from kvnode.core.settings import Limits

EVICTION_DELAY_US = 20_000
"""How long reads and writes accumulate before the job handles them together."""
WARM_UP_US = 1_000_000
"""For how long after its first contact a process only learns of reads and of healthy peers."""
_REQUESTS_MAX = 512
_CLAIMS_MAX = 8_192
_SCANS_AT_ONCE = 16


class CacheFigures(NamedTuple):
    """A keyspace's counts on one node. All but `tombstones` start at 0 with each process."""

    hits: int
    misses: int
    evictions: int
    tombstones: int
    """The deleted or evicted records that wait to be reaped."""


@dataclass(slots=True)
class _Cache:
    """The state of eviction in one keyspace."""

    sample: Sample
    share: Share = field(default_factory=Share)
    candidates: deque[Candidate] = field(default_factory=deque)
    scanners: int = 0
    samples_at: int = 0
    """The earliest time for the next sample."""
    claims: dict[StorageKey, int] = field(default_factory=dict)
    """The sizes of the keys whose removal is in flight or postponed. They count as freed."""
    postponed: dict[StorageKey, int] = field(default_factory=dict)
    """The times at which claims end."""


class Evictor(Service):
    """Evicts keys from the partitions whose first healthy replica this node is."""

    __slots__ = (
        "_begins_at", "_caches", "_coordinator", "_evictions", "_has_met_peer", "_now", "_recency",
        "_replica", "_reports_at", "_view", "runner",
    )  # fmt: skip

    job = JobName.EVICTION
    serves = (KeysUsed,)
    needs_disk_space = False  # The coordinator refuses the deletes for which there is no space.

    def __init__(
        self, registry: Registry, replica: Replica, coordinator: Coordinator, limits: Limits
    ) -> None:
        super().__init__(registry)
        self._replica, self._coordinator = replica, coordinator
        self._recency = Recency(replica, coordinator)
        window = min(_REQUESTS_MAX, limits.operations_in_flight // 4 + 1)
        self.runner = Runner(replica, coordinator, self._new_id, registry.wake, window)
        self._caches: dict[bytes, _Cache] = {}
        self._evictions: Counter[str] = Counter()
        self._view: tuple[int, list[NodeNumber]] = (0, [])
        """The epoch and the healthy members for which the shares were computed."""
        self._has_met_peer = False
        self._now = self._begins_at = self._reports_at = 0

    def figures(self, keyspace: Keyspace) -> CacheFigures:
        """Return the counts of a keyspace that has a size limit."""
        usage, name = self._coordinator.usage, keyspace.name
        count = self._replica.live_bytes.keyspaces.get(keyspace.stored.encode())
        tombstones = sum(count.tombstones.values()) if count else 0
        return CacheFigures(usage.hits[name], usage.misses[name], self._evictions[name], tombstones)

    def needs(self, message: Message) -> Needs:
        """Return the record that a removal is about to examine."""
        return Needs(self.runner.keys_for(message.id))

    def on_request(self, sender: NodeNumber, request: KeysUsed, tick: Tick) -> None:
        """Note the reads that a peer has answered."""
        self._recency.note(request.hashes, tick.wall_ms)

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        """Send a peer the reads that it has missed. After the first contact, wait for its own."""
        self._recency.report_latest(peer, tick)
        if not self._has_met_peer:
            self._has_met_peer, self._begins_at = True, tick.now + WARM_UP_US

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Pass a scan's result to its task."""
        self.runner.on_result(event.id, event)

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        """Continue the task whose record has been fetched."""
        self.runner.on_result(reply.id, reply)

    def next_wake(self) -> Instant | None:
        """Return when a report is due or a wait ends. The node wakes the job after writes."""
        times = [self._reports_at] if self._coordinator.usage.unreported else []
        if self._replica.live_bytes.keyspaces:
            times.append(self._begins_at)
        for cache in self._caches.values():
            times += (cache.samples_at, min(cache.postponed.values(), default=0))
        return min([Instant(at) for at in times if at > self._now], default=None) if times else None

    def on_time(self, tick: Tick) -> None:
        """Report reads, continue the tasks, and start as many removals as the excess needs."""
        self._now = tick.now
        if self._coordinator.usage.unreported and tick.now >= self._reports_at:
            self._reports_at = tick.now + EVICTION_DELAY_US
            self._recency.report(tick)
        counts = self._replica.live_bytes.keyspaces
        self.runner.run(tick)
        if (counts or self._caches) and tick.now >= self._begins_at:
            self._follow(counts)
            for name, cache in self._caches.items():
                self._evict(cache, counts[name])
            self.runner.run(tick)

    def _follow(self, counts: dict[bytes, KeyspaceBytes]) -> None:
        """Compute the shares again if the topology or the health of a member has changed."""
        topology, is_healthy = self._replica.topology, self._coordinator.is_healthy
        healthy = [member.number for member in topology.members if is_healthy(member.number)]
        if self._view == (topology.epoch, healthy):
            return
        self._view, before, self._caches = (topology.epoch, healthy), self._caches, {}
        for name, count in counts.items():
            if count.keyspace.evict is Evict.LRU:
                sample = Sample(count.keyspace.stored, self._recency)
                cache = before.get(name) or _Cache(sample)
                cache.share = share_of(self._replica.number, topology, count.keyspace, healthy)
                cache.candidates.clear()
                self._caches[name] = cache

    def _evict(self, cache: _Cache, count: KeyspaceBytes) -> None:
        for key in [key for key, until in cache.postponed.items() if until <= self._now]:
            del cache.postponed[key], cache.claims[key]
            cache.candidates.clear()  # The key is older than all of these.
        count.expire(self._replica.wall_ms)
        excess = cache.share.excess(count) - sum(cache.claims.values())
        most = min(_CLAIMS_MAX, self.runner.window + len(cache.postponed))
        are_all_up = len(self._view[1]) == len(self._replica.topology.members)
        remover = Remover(
            self._replica, count.keyspace, self._recency, self._evictions, are_all_up=are_all_up
        )
        while excess > 0 and cache.candidates and len(cache.claims) < most:
            used_ms, key, size = candidate = cache.candidates.popleft()
            is_led = self._replica.trees.partition_of(key) in cache.share.led
            if is_led and not 0 < used_ms < self._recency.read_ms(key):
                cache.claims[key] = size
                excess -= size
                on_end = partial(self._on_removed, cache, key)
                self.runner.start(count.keyspace, remover.remove(candidate), on_end)
        if excess > 0 and not (cache.candidates or cache.scanners or self._now < cache.samples_at):
            cache.sample.begin(cache.share.led, self._replica.topology.partition_bits)
            cache.scanners = _SCANS_AT_ONCE
            for _ in range(_SCANS_AT_ONCE):
                on_end = partial(self._on_sampled, cache)
                self.runner.start(count.keyspace, self._scan(cache.sample), on_end)

    def _scan(self, sample: Sample) -> Steps[None]:
        scan = sample.next_scan()
        while scan is not None:
            (result,) = yield [scan]
            scan = sample.add(scan, result, self._replica.wall_ms)

    def _on_sampled(self, cache: _Cache, delay_us: int) -> None:
        cache.scanners -= 1
        if not cache.scanners:
            cache.candidates = cache.sample.end(cache.claims)
            cache.samples_at = self._now + (EVICTION_DELAY_US if cache.candidates else RETRY_US)

    def _on_removed(self, cache: _Cache, key: StorageKey, delay_us: int) -> None:
        if delay_us:
            cache.postponed[key] = self._now + delay_us
        else:
            del cache.claims[key]
