"""The eviction job, which decides when this node evicts keys, and how many.

A node that exceeds its limit chooses among all keys that it holds, and has each evicted by its
leader. The job keeps nothing on disk and agrees on nothing with other nodes. It is not
throttled, because it must keep up with the writers. See docs/internals/eviction.md.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

from kvnode.core.constants import MEMORY_ENTRY_BYTES
from kvnode.core.jobs.eviction.leaders import Leaders
from kvnode.core.jobs.eviction.memory import memory_shortage
from kvnode.core.jobs.eviction.recency import Recency
from kvnode.core.jobs.eviction.removal import Remover
from kvnode.core.jobs.eviction.requests import RETRY_US, Postponed, Requests
from kvnode.core.jobs.eviction.sampling import Candidate, Sample
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.messages.background import EvictKeys, KeysUsed, Victim
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.live_bytes import KeyspaceBytes
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.latches.requester import Latches
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.topology import Evict, Keyspace
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import (
    Sleep,
    Steps,
    Together,
    Until,
)
from kvproto.formats.token import token_bytes

EVICTION_DELAY_US = 20_000
"""How long reads and writes accumulate before the job handles them together."""
WARM_UP_US = 1_000_000
"""For how long after its first contact a process only learns of reads and of healthy peers."""
_FIRST_CONTACT_US = 10_000_000
"""How long a process waits for that contact, before it evicts without its peers' reads."""
_MISSED_READS_PAUSE_US = 5_000
_REQUESTS_MAX = 512
_CLAIMS_MAX = 8_192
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
    tasks: TaskGroup[tuple[bytes, str]]
    """The tasks by the key that they remove, if any, and by their kind."""
    partitions: list[Partition] = field(default_factory=list)
    """The partitions that this node holds, in the order in which it samples them."""
    candidates: deque[Candidate] = field(default_factory=deque)
    claims: dict[StorageKey, int] = field(default_factory=dict)
    """The sizes of the keys whose removal is in flight or postponed. They count as freed."""
    postponed: set[StorageKey] = field(default_factory=set)
    awaited_tally: int = 0
    """If not 0, no live key is evicted until the dead members are counted up to this tally."""


class Evictor(Service):
    """Evicts keys while this node exceeds a limit, and at the request of other replicas."""

    job = JobName.EVICTION
    serves = (KeysUsed, EvictKeys)
    needs_disk_space = False  # The coordinator refuses the deletes for which there is no space.

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        coordinator: Coordinator,
        latches: Latches,
        limits: Limits,
        used_bytes: Callable[[], int],
    ) -> None:
        super().__init__(runner)
        self._limits, self._used_bytes = limits, used_bytes
        self._replica, self._coordinator = replica, coordinator
        self.recency = Recency(replica, coordinator)
        self._leaders = Leaders(replica, coordinator)
        self._most = min(_REQUESTS_MAX, limits.operations_in_flight // 4 + 1)
        self._requests = Requests(runner, replica, coordinator, latches, self._most)
        self._caches: dict[bytes, _Cache] = {}
        self._evictions: Counter[str] = Counter()
        self._view: tuple[int, list[NodeNumber]] = (0, [])
        """The epoch and the healthy members to which the caches were last adapted."""
        self._has_met_peer = False
        self._begins_at = 0

    def figures(self, keyspace: Keyspace) -> CacheFigures:
        """Return the counts of a keyspace that has a size limit."""
        usage, name = self._coordinator.usage, keyspace.name
        count = self._replica.live_bytes.keyspaces.get(keyspace.stored.encode())
        tombstones = count.tombstones.total if count else 0
        return CacheFigures(usage.hits[name], usage.misses[name], self._evictions[name], tombstones)

    @property
    def in_flight(self) -> int:
        """The number of keys whose eviction has begun and is not postponed."""
        return sum(len(cache.claims) - len(cache.postponed) for cache in self._caches.values())

    def on_request(self, sender: NodeNumber, request: KeysUsed | EvictKeys) -> None:
        """Note the reads that a peer has answered, or start the evictions that it requests."""
        if isinstance(request, KeysUsed):
            self.recency.note(request, self.tick.wall_ms)
        else:
            self._lead(request.victims)

    def on_up(self, peer: NodeNumber) -> None:
        """Send a peer the reads that it has missed. After the first contact, wait for its own."""
        self.recency.on_up(peer)
        if not self._has_met_peer:
            self._has_met_peer, self._begins_at = True, self.now + WARM_UP_US

    def run(self) -> Steps[None]:
        """Report reads, evict, and pass evictions to their leaders."""
        if not self._has_met_peer and len(self._replica.topology.members) > 1:
            self._begins_at = self.now + _FIRST_CONTACT_US
        reports = [self._report_reads(), self._report_missed_reads()]
        yield Together([*reports, self._watch_sizes(), self._notify_leaders()])

    def _report_reads(self) -> Steps[None]:
        while True:
            yield Until(lambda: self._coordinator.usage.unreported)
            self.recency.report(self.tick)
            yield Sleep(self.now + EVICTION_DELAY_US)

    def _report_missed_reads(self) -> Steps[None]:
        while True:
            yield Until(self.recency.peers_to_update)
            for peer in self.recency.peers_to_update():
                self.recency.report_missed(peer, self.tick)
            yield Sleep(self.now + _MISSED_READS_PAUSE_US)

    def _watch_sizes(self) -> Steps[None]:
        while True:
            yield Until(self._has_work)
            counts, shortage = self._replica.live_bytes.keyspaces, self._memory_shortage()
            self._follow(counts)
            for name, cache in self._caches.items():
                counts[name].expire(self.tick.wall_ms)
                self._remove_dead(cache, counts[name])
                self._evict(cache, counts[name], shortage.get(name, 0))
            yield Sleep(self.now + EVICTION_DELAY_US)

    def _has_work(self) -> bool:
        live_bytes = self._replica.live_bytes
        if not (live_bytes.keyspaces or self._caches) or self.now < self._begins_at:
            return False
        if self._view[0] != self._replica.topology.epoch or self._memory_shortage():
            return True
        return any(
            count.live > count.keyspace.max_bytes
            or count.large_values.unused
            or self._has_dead(count)
            for count in live_bytes.caches()
        )

    def _has_dead(self, count: KeyspaceBytes) -> bool:
        # On a disk, the cleanup job normally sweeps the members before there are this many.
        kept = 0 if self._limits.memory_store_bytes else count.keyspace.max_bytes // _DEAD_SHARE
        return count.dead_members.total > kept

    def _notify_leaders(self) -> Steps[None]:
        while True:
            yield Until(lambda: self._leaders.unsent)
            leader, victims = self._leaders.unsent.popitem()
            if leader == self._replica.number:
                self._lead(victims)
            else:
                self.tick.out.send(leader, EvictKeys(tuple(victims)))

    def _lead(self, victims: Iterable[Victim]) -> None:
        """Start the requested evictions that are not in flight already."""
        counts = self._replica.live_bytes.keyspaces
        self._follow(counts)
        for victim in victims:
            cache = self._caches.get(name := keyspace_of(victim.key).encode())
            if cache and victim.key not in cache.claims and len(cache.claims) < _CLAIMS_MAX:
                steps = self._remover(counts[name]).remove_requested(victim)
                self._start(cache, counts[name], victim.key, victim.size, steps)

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
                sample = Sample(count.keyspace.stored, self.recency, takes_expired=is_in_memory)
                cache = before.get(name) or _Cache(sample, self.new_group())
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
        shared = self._requests, self.recency, self._leaders
        on_evicted = partial(self._on_evicted, count.keyspace.name)
        return Remover(self._replica, count.keyspace, *shared, on_evicted, are_all_up=are_all_up)

    def _on_evicted(self, keyspace: str, key: StorageKey) -> None:
        self._evictions[keyspace] += 1
        self.tick.out.evicted += (key,)

    def _start(
        self, cache: _Cache, count: KeyspaceBytes, key: StorageKey, size: int, steps: Steps[None]
    ) -> None:
        cache.claims[key] = size
        cache.tasks.start((key, "evict"), self._claimed(cache, count, key, steps))

    def _claimed(
        self, cache: _Cache, count: KeyspaceBytes, key: StorageKey, steps: Steps[None]
    ) -> Steps[None]:
        """Run an eviction, and end its claim."""
        try:
            yield from steps
        except Postponed as exc:
            cache.postponed.add(key)
            yield Sleep(self.now + exc.delay_us)
            cache.postponed.remove(key)
            if cache.claims[key] > count.keyspace.max_bytes:
                count.bulky[key] = cache.claims[key]
            cache.candidates.clear()  # The key is older than all of these.
        del cache.claims[key]

    def _memory_shortage(self) -> dict[bytes, int]:
        if not self._limits.memory_store_bytes:
            return {}
        return memory_shortage(self._replica.live_bytes, self._limits, self._used_bytes())

    def _remove_dead(self, cache: _Cache, count: KeyspaceBytes) -> None:
        """Start removing the parts and members that no value needs any more."""
        remover, large_values = self._remover(count), count.large_values

        def remove_parts(key: StorageKey, name: bytes) -> Steps[None]:
            with suppress(Postponed):
                yield from remover.remove_parts(key, name)
                large_values.on_parts_removed(name)

        for name, value in islice(large_values.unused.items(), self._most):
            if (name, "parts") not in cache.tasks:
                cache.tasks.start((name, "parts"), remove_parts(value.key, name))
        for key in islice(count.dead_members.keys, self._most * self._has_dead(count)):
            if (key, "members") not in cache.tasks:
                cache.tasks.start((key, "members"), remover.remove_dead_members(key))

    def _evict(self, cache: _Cache, count: KeyspaceBytes, shortage: int) -> None:
        """Start evicting live keys. `shortage` is the memory that the keyspace must give up."""
        if self.now < self._begins_at:
            return  # The first contact has come during a sample.
        limit, dead = count.keyspace.max_bytes, count.dead_members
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
        most = min(_CLAIMS_MAX, self._most + len(cache.postponed))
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
        if excess > 0 and not cache.candidates and (b"", "sample") not in cache.tasks:
            cache.tasks.start((b"", "sample"), self._sample(cache, count))

    def _sample(self, cache: _Cache, count: KeyspaceBytes) -> Steps[None]:
        """Find new candidates, and evict the first of them at once."""
        yield from cache.sample.take(self.store, cache.partitions, self._replica)
        cache.sample.add_large(count.large_values.live.values())
        cache.candidates = cache.sample.end(cache.postponed, count.keyspace.max_bytes)
        pause_us = EVICTION_DELAY_US if cache.candidates else RETRY_US
        self._evict(cache, count, self._memory_shortage().get(count.keyspace.stored.encode(), 0))
        yield Sleep(self.now + pause_us)
