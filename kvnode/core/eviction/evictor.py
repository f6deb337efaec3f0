"""The eviction job, which decides when this node evicts keys, and how many.

A node that exceeds its limit chooses among all keys that it holds, and has each evicted by its
leader. The job keeps nothing on disk and agrees on nothing with other nodes. It is not
throttled, because it must keep up with the writers. See docs/internals/eviction.md.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

from kvnode.core.background_messages import EvictKeys, KeysUsed, Victim
from kvnode.core.constants import MEMORY_ENTRY_BYTES
from kvnode.core.eviction.leaders import Leaders
from kvnode.core.eviction.memory import memory_shortage
from kvnode.core.eviction.recency import Recency
from kvnode.core.eviction.removal import Remover
from kvnode.core.eviction.runner import RETRY_US, Runner, Steps
from kvnode.core.eviction.sampling import Candidate, Sample
from kvnode.core.features import FeatureLevel
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Message, Needs, Registry, Service, Tick
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.latches.requester import Latches
from kvnode.core.messages import Instant, NodeNumber, ReplicaReadReply, Scanned
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.replica.live_bytes import KeyspaceBytes
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Evict, Keyspace
from kvnode.core.settings import Limits
from kvproto.token import token_bytes

EVICTION_DELAY_US = 20_000
"""How long reads and writes accumulate before the job handles them together."""
WARM_UP_US = 1_000_000
"""For how long after its first contact a process only learns of reads and of healthy peers."""
_REQUESTS_MAX = 512
_CLAIMS_MAX = 8_192
_SCANS_AT_ONCE = 16
_DEAD_SHARE = 8
"""Dead members are removed once they exceed this fraction of the limit: one eighth."""
_RECORD_MEMORY = 2 * MEMORY_ENTRY_BYTES
"""About how much memory a record takes in addition to its key and value."""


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
    partitions: list[Partition] = field(default_factory=list)
    """The partitions that this node holds, in the order in which it samples them."""
    candidates: deque[Candidate] = field(default_factory=deque)
    scanners: int = 0
    samples_at: int = 0
    """The earliest time for the next sample."""
    claims: dict[StorageKey, int] = field(default_factory=dict)
    """The sizes of the keys whose removal is in flight or postponed. They count as freed."""
    postponed: dict[StorageKey, int] = field(default_factory=dict)
    """The times at which claims end."""
    removing: set[bytes] = field(default_factory=set)
    """The keys whose dead members, and the cards whose parts, are being removed."""
    awaited_tally: int = 0
    """If not 0, no live key is evicted until the dead members are counted up to this tally."""


class Evictor(Service):
    """Evicts keys while this node exceeds a limit, and at the request of other replicas."""

    __slots__ = (
        "_begins_at", "_caches", "_coordinator", "_evicted", "_evictions", "_has_met_peer",
        "_leaders", "_limits", "_now", "_recency", "_replica", "_reports_at", "_used_bytes",
        "_view", "runner",
    )  # fmt: skip

    job = JobName.EVICTION
    serves = (KeysUsed, EvictKeys)
    needs_disk_space = False  # The coordinator refuses the deletes for which there is no space.

    def __init__(
        self,
        registry: Registry,
        replica: Replica,
        coordinator: Coordinator,
        latches: Latches,
        limits: Limits,
        used_bytes: Callable[[], int],
    ) -> None:
        super().__init__(registry)
        self._limits, self._used_bytes = limits, used_bytes
        self._replica, self._coordinator = replica, coordinator
        self._recency = Recency(replica, coordinator)
        self._leaders = Leaders(replica, coordinator)
        window = min(_REQUESTS_MAX, limits.operations_in_flight // 4 + 1)
        self.runner = Runner(replica, coordinator, latches, self._new_id, registry.wake, window)
        self._caches: dict[bytes, _Cache] = {}
        self._evictions: Counter[str] = Counter()
        self._evicted: list[StorageKey] = []
        """The evicted keys that are not in an outbox yet."""
        self._view: tuple[int, list[NodeNumber]] = (0, [])
        """The epoch and the healthy members to which the caches were last adapted."""
        self._has_met_peer = False
        self._now = self._begins_at = self._reports_at = 0

    def figures(self, keyspace: Keyspace) -> CacheFigures:
        """Return the counts of a keyspace that has a size limit."""
        usage, name = self._coordinator.usage, keyspace.name
        count = self._replica.live_bytes.keyspaces.get(keyspace.stored.encode())
        tombstones = count.tombstones.total if count else 0
        return CacheFigures(usage.hits[name], usage.misses[name], self._evictions[name], tombstones)

    def needs(self, message: Message) -> Needs:
        """Return the record that a removal is about to examine."""
        return Needs(self.runner.keys_for(message.id))

    def on_request(self, sender: NodeNumber, request: KeysUsed | EvictKeys, tick: Tick) -> None:
        """Note the reads that a peer has answered, or start the evictions that it requests."""
        if isinstance(request, KeysUsed):
            self._recency.note(request.hashes, tick.wall_ms)
        else:
            self._lead(request.victims, tick)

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
            times += (self._begins_at, self.runner.resumes_at())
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
        self._run(tick)
        if (counts or self._caches) and tick.now >= self._begins_at:
            self._follow(counts)
            shortage = self._memory_shortage()
            for name, cache in self._caches.items():
                counts[name].expire(tick.wall_ms)
                self._remove_dead(cache, counts[name])
                self._evict(cache, counts[name], shortage.get(name, 0))
            self._run(tick)
        while self._leaders.unsent:
            leader, victims = self._leaders.unsent.popitem()
            if leader == self._replica.number:
                self._lead(victims, tick)
            elif self._replica.peer_levels.supports(leader, FeatureLevel.SIZE_LIMITS):
                tick.out.send(leader, EvictKeys(tuple(victims)))

    def _lead(self, victims: Iterable[Victim], tick: Tick) -> None:
        """Start the requested evictions that are not in flight already."""
        counts = self._replica.live_bytes.keyspaces
        self._follow(counts)
        for victim in victims:
            cache = self._caches.get(name := keyspace_of(victim.key).encode())
            if cache and victim.key not in cache.claims and len(cache.claims) < _CLAIMS_MAX:
                steps = self._remover(counts[name]).remove_requested(victim)
                self._start(cache, counts[name], victim.key, victim.size, steps)
        self._run(tick)

    def _run(self, tick: Tick) -> None:
        self.runner.run(tick)
        if self._evicted:
            tick.out.evicted += tuple(self._evicted)
            self._evicted.clear()

    def _on_evicted(self, keyspace: str, key: StorageKey) -> None:
        self._evictions[keyspace] += 1
        self._evicted.append(key)

    def _follow(self, counts: dict[bytes, KeyspaceBytes]) -> None:
        """Adapt the caches if the topology or the health of a member has changed."""
        topology, is_healthy = self._replica.topology, self._coordinator.is_healthy
        healthy = [member.number for member in topology.members if is_healthy(member.number)]
        if self._view == (topology.epoch, healthy):
            return
        self._view, before, self._caches = (topology.epoch, healthy), self._caches, {}
        self._forget_dropped()
        for name, count in counts.items():
            if count.keyspace.evict is Evict.LRU:
                is_in_memory = self._limits.memory_store_bytes > 0
                sample = Sample(count.keyspace.stored, self._recency, takes_expired=is_in_memory)
                cache = before.get(name) or _Cache(sample)
                cache.partitions = self._partitions(count.keyspace)
                cache.candidates.clear()
                self._caches[name] = cache

    def _forget_dropped(self) -> None:
        """Discard the hits, misses and evictions of the keyspaces that no longer exist."""
        usage = self._coordinator.usage
        names = {keyspace.name for keyspace in self._replica.topology.keyspaces}
        for counter in (usage.hits, usage.misses, self._evictions):
            for name in [name for name in counter if name not in names]:
                del counter[name]

    def _partitions(self, keyspace: Keyspace) -> list[Partition]:
        """Return this node's partitions in an order of its own, so that partial samples differ."""
        topology, node = self._replica.topology, self._replica.number
        every = map(Partition, range(1 << topology.partition_bits))
        held = [each for each in every if node in topology.holders(each, keyspace.copies)]
        return sorted(held, key=lambda each: token_bytes(keyspace.name, b"%d %d" % (node, each)))

    def _remover(self, count: KeyspaceBytes) -> Remover:
        are_all_up = len(self._view[1]) == len(self._replica.topology.members)
        shared = self._recency, self._leaders, partial(self._on_evicted, count.keyspace.name)
        return Remover(self._replica, count.keyspace, *shared, are_all_up=are_all_up)

    def _start(
        self, cache: _Cache, count: KeyspaceBytes, key: StorageKey, size: int, steps: Steps[None]
    ) -> None:
        cache.claims[key] = size
        self.runner.start(count.keyspace, steps, partial(self._on_removed, cache, key))

    def _memory_shortage(self) -> dict[bytes, int]:
        if not self._limits.memory_store_bytes:
            return {}
        return memory_shortage(self._replica.live_bytes, self._limits, self._used_bytes())

    def _remove_dead(self, cache: _Cache, count: KeyspaceBytes) -> None:
        """Start removing the parts and members that no value needs any more."""
        remover, most = self._remover(count), self.runner.window

        def start(name: bytes, steps: Steps[None]) -> None:
            cache.removing.add(name)
            self.runner.start(count.keyspace, steps, partial(on_end, name))

        def on_end(name: bytes, delay_us: int) -> None:
            cache.removing.remove(name)
            if not delay_us:
                count.large_values.on_parts_removed(name)

        for name, value in islice(count.large_values.unused.items(), most):
            if name not in cache.removing:
                start(name, remover.remove_parts(value.key, name))
        # On a disk, the cleanup job normally sweeps the members before there are this many.
        kept = 0 if self._limits.memory_store_bytes else count.keyspace.max_bytes // _DEAD_SHARE
        if count.dead_members.total > kept:
            for key in islice(count.dead_members.keys, most):
                if key not in cache.removing:
                    start(key, remover.remove_dead_members(key))

    def _evict(self, cache: _Cache, count: KeyspaceBytes, shortage: int) -> None:
        """Start evicting live keys. `shortage` is the memory that the keyspace must give up."""
        limit, dead = count.keyspace.max_bytes, count.dead_members
        for key in [key for key, until in cache.postponed.items() if until <= self._now]:
            del cache.postponed[key]
            if (size := cache.claims.pop(key)) > limit:
                count.bulky[key] = size
            cache.candidates.clear()  # The key is older than all of these.
        if count.live <= limit and not shortage:
            cache.awaited_tally = 0
            return
        cache.awaited_tally = cache.awaited_tally or dead.created
        if not dead.has_counted(cache.awaited_tally):
            return  # The excess may consist of members that a delete has just left behind.
        cache.awaited_tally = 0
        # Partitions that have moved away still count until they are cleared.
        held = sum([count.partitions.get(partition, 0) for partition in cache.partitions])
        overhead = _RECORD_MEMORY if shortage else 0
        # After partial samples the other replicas choose other keys, which free space here too.
        weight = count.keyspace.n if cache.sample.is_partial else 1
        postponed = sum([cache.claims[key] + overhead for key in cache.postponed])
        claimed = sum(cache.claims.values()) + overhead * len(cache.claims)
        excess = max(held - dead.total - limit, shortage) - postponed
        excess -= weight * (claimed - postponed)
        most = min(_CLAIMS_MAX, self.runner.window + len(cache.postponed))
        remover = self._remover(count)
        while excess > 0 and (count.bulky or cache.candidates) and len(cache.claims) < most:
            if count.bulky:
                key, size = count.bulky.popitem()
                stays = False
                steps = remover.remove_oversized(key)
            else:
                _, key, size = candidate = cache.candidates.popleft()
                stays = remover.is_read_again(candidate)
                steps = remover.remove(candidate)
            if not stays and key not in cache.claims:
                excess -= weight * (size + overhead)
                self._start(cache, count, key, size, steps)
        if excess > 0 and not (cache.candidates or cache.scanners or self._now < cache.samples_at):
            cache.sample.begin(cache.partitions, self._replica.topology.partition_bits)
            cache.scanners = _SCANS_AT_ONCE
            for _ in range(_SCANS_AT_ONCE):
                on_end = partial(self._on_sampled, cache, count)
                self.runner.start(count.keyspace, self._scan(cache.sample), on_end)

    def _scan(self, sample: Sample) -> Steps[None]:
        scan = sample.next_scan()
        while scan is not None:
            (result,) = yield [scan]
            scan = sample.add(scan, result, self._replica.wall_ms)

    def _on_sampled(self, cache: _Cache, count: KeyspaceBytes, delay_us: int) -> None:
        cache.scanners -= 1
        if not cache.scanners:
            cache.sample.add_large(count.large_values.live.values())
            cache.candidates = cache.sample.end(cache.postponed, count.keyspace.max_bytes)
            cache.samples_at = self._now + (EVICTION_DELAY_US if cache.candidates else RETRY_US)

    def _on_removed(self, cache: _Cache, key: StorageKey, delay_us: int) -> None:
        if delay_us:
            cache.postponed[key] = self._now + delay_us
        else:
            del cache.claims[key]
