"""One simulated node: its process, its clock, and a disk that survives restarts.

This module starts incarnations with the real startup code (kvnode.lifecycle.startup), and
ends them as faults dictate. In between they run on the real pump (tests/sim/world/runtime.py).

Invariants:
- An incarnation leaves its disk as a real process or machine would that died in the same way.
- A node in memory keeps only the keys that a real one saves in its file.
- A node that finds damage restarts and rebuilds its store.
- A paused process does nothing. When it resumes, it runs the queued callbacks in order.
- Callbacks that an ended incarnation had scheduled never run.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.spans import EVERYTHING
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.membership.liveness.symptoms import SAMPLE_S, Counters, Symptoms
from kvnode.core.messages.events import Event, Instant, NodeNumber
from kvnode.core.node import Node
from kvnode.core.replica.conflict_log import ConflictLog, ConflictLogEntry, decode_entry
from kvnode.core.replica.hash_trees import LEAVES, fingerprint
from kvnode.core.replica.journal import Journal
from kvnode.core.replica.proofs import mark_all_unproven
from kvnode.core.ring.topology import PLANNED_EPOCH, Topology
from kvnode.core.versions.record import DamagedRecord, verify
from kvnode.lifecycle.memory_start import is_kept, record_loss
from kvnode.lifecycle.startup import StartedNode, StartOptions, start_incarnation
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.peers.membership import RestartRequired
from kvnode.runtime.settings.toml import ServeError
from kvnode.storage.damage import has_loss
from kvnode.storage.port import StorageDamaged, StorageError, StorageFenced, scan_all
from tests.sim.checks.story import Broken
from tests.sim.world.disk import Disk, Image
from tests.sim.world.losses import Losses
from tests.sim.world.network import Slot
from tests.sim.world.redis_front import RedisFront
from tests.sim.world.runtime import CheckedPump
from tests.sim.world.transport import CheckedLinks, Transport
from tests.sim.world.wire import Wire
from tests.support.members import blocking_sync

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

BIRTH_MS = 1_700_000_000_000
"""True time at the start of a simulation, in ms since 1970."""
CLUSTER_KEY = b"simulated cluster key, 32 bytes."
_RESTART_US = 500_000
"""The time that a node needs to restart and rebuild its store after it has found damage."""
_PULSE_US = 200_000
"""The precision with which a process can measure how long it was paused."""
_REMOVED_US, _REMOVED_LOOK_US = 30_000_000, 50_000
"""The longest that a removed node keeps running, and how often it checks whether it may exit."""


class Host:
    """One node. Its disk and clock survive restarts.

    `incarnation`, `local`, `pump`, `links` and `transport` belong to the current run, and are
    None while the node is down.
    """

    def __init__(
        self,
        world: Cluster,
        number: NodeNumber,
        *,
        slot: Slot = 0,
        filed: Topology | None = None,
    ) -> None:
        """Create a node that is not running yet.

        `slot` is the machine's network slot, if it is not the member's own machine. `filed` is the
        topology in its cluster.toml, if nodes were added to that file.
        """
        self.number = number
        self.slot = slot or number
        self.disk = Disk()
        self.disk.on_synced = self._on_synced
        self.ahead_ms = self.correction_ms = 0
        """How far its physical clock is ahead of true time."""
        self.incarnation: Node | None = None
        self.journal: Journal | None = None
        """The journal of the latest incarnation, which the checker reads even after its end."""
        self.pump: CheckedPump | None = None
        self.links: CheckedLinks | None = None
        self.transport: Transport | None = None
        self.redis: RedisFront | None = None
        """The Redis front end of the current run, if the cluster serves that protocol."""
        self.restored: list[tuple[int, bool]] = []
        """The responses to restoring conflicts from a backup: (id, whether there was space)."""
        self._world = world
        self._incarnations = 0
        self._frozen: list[tuple[Callable[..., None], tuple[object, ...]]] | None = None
        """The callbacks that wait until a paused process is resumed."""
        self._filed = filed or world.topology
        self.local: LocalMember | None = None
        self.wire: Wire | None = None
        self.why_ended = ""
        """Why the latest incarnation ended."""
        self.is_on_copy = False
        """Whether the next incarnation is the first to run from a copy of the data directory."""
        self.losses = Losses(self, world)
        self._paused_us = 0
        self.resumed_us = -math.inf
        """The end of the last pause that the process has noticed."""
        self.boots = 1
        """How often the machine has been started."""

    @property
    def engine(self) -> Disk:
        """The disk, as an engine."""
        return self.disk

    @property
    def wall_ms(self) -> int:
        """The node's wall clock, in ms since 1970."""
        return BIRTH_MS + self._world.now_us // 1_000 + self.ahead_ms

    @property
    def corrected_ms(self) -> int:
        """The time that the node uses, in ms since 1970."""
        return self.wall_ms + self.correction_ms

    @property
    def is_paused(self) -> bool:
        """Whether its process was stopped (SIGSTOP), and not continued yet."""
        return self._frozen is not None

    @property
    def is_stalled(self) -> bool:
        """Whether a turn's batch is waiting to be written, so that the store lags behind memory."""
        return self.pump is not None and self.pump.is_stalled

    @property
    def is_blocked(self) -> bool:
        """Whether writes have stalled for so long that the node closes and refuses all streams."""
        return self.pump is not None and self.pump.is_blocked

    @property
    def known_before(self) -> Topology | None:
        """The topology before the turn that is responding now, or None for the current one."""
        return None if self.pump is None else self.pump.known_before

    @property
    def is_member(self) -> bool:
        """Whether this is the member's own machine. The checker ignores copied nodes."""
        return self._world.hosts.get(self.number) is self

    def crash_chance(self) -> random.Random:
        """Return a separate random stream for a power loss at this instant."""
        return self._world.chance(f"crash {self.slot} {self._world.now_us}")

    def _trace(self, what: str, *facts: object) -> None:
        """Add an event to this machine's event log."""
        self._world.trace_nodes((self.number,), what, self.slot, *facts)

    def _on_synced(self) -> None:
        # This is also called when a topology is stored, which syncs the whole log.
        if self.incarnation is not None and self.is_member:
            self._world.watch.on_sync(self.number)
            self.losses.look()

    # ---- running code in the process -----------------------------------------------------

    def submit(self, event: Event) -> None:
        """Submit an event to the pump, if the node is running."""
        if self.pump is not None:
            self.pump.submit(event)

    def wake(self) -> None:
        """Run a turn without an event, to process an operator's request."""
        if self.pump is not None:
            self.pump.wake()

    def later(self, delay_us: int, act: Callable[[], None]) -> None:
        """Schedule a callback, which is dropped if this incarnation ends first."""
        self._world.after(delay_us, self._fire, self._incarnations, act)

    def soon(self, act: Callable[[], None]) -> None:
        """Run a callback now, or when the process is resumed if it is paused."""
        self._fire(self._incarnations, act)

    def take(self, transport: Transport, handler: Callable[..., None], *args: object) -> None:
        """Handle input from a stream, unless the stream belongs to an earlier incarnation."""
        if transport is not self.transport:
            return
        if self._frozen is not None:
            self._frozen.append((self.take, (transport, handler, *args)))
            return
        if self.redis is not None:
            self.redis.loop.enter()
        try:
            handler(*args)
        except StorageError as exc:
            self.fail(exc)

    def _fire(self, incarnation: int, act: Callable[[], None]) -> None:
        if self._incarnations != incarnation or self.incarnation is None:
            return
        if self._frozen is not None:
            self._frozen.append((self._fire, (incarnation, act)))
            return
        if self.redis is not None:
            self.redis.loop.enter()
        try:
            act()
        except StorageError as exc:
            self.fail(exc)

    # ---- the process ---------------------------------------------------------------------

    def start(self, *, is_restored: bool = False) -> None:
        """Start a new incarnation, rebuilding the store first if it is damaged.

        With `is_restored`, the operator asserts that an incarnation on another machine has ended.
        """
        world = self._world
        assert self.incarnation is None
        self._incarnations += 1
        self.disk.open()
        if world.limits.memory_store_bytes and self._incarnations > 1:
            self._lose_memory()
        try:
            begun = self._open(is_restored=is_restored)
        except (StorageError, ServeError) as exc:
            self._trace("refused")
            self._end(f"cannot begin: {exc}")
            return
        self.incarnation = begun.node
        self.losses.note_journal()
        self.journal = begun.node.replica.journal
        if self.journal.id != begun.identity.incarnation:
            self.losses.note_journal()  # The id comes from the store, which may be outdated.
        self.disk.incarnations += (begun.identity.incarnation,)
        self.pump = CheckedPump(
            self, world, begun.node, lambda data: local.installer.on_decided(data)
        )
        self.is_on_copy = False
        self.local = local = LocalMember(
            begun.node,
            begun.identity,
            begun.peers,
            self.disk,
            self.pump,
            sync=blocking_sync(self.disk),
            on_topology=self._on_followed,
            wall_ms=lambda: self.corrected_ms,
            machine_ms=lambda: self.wall_ms,
            now_us=lambda: world.now_us,
            later=lambda delay_s, act: self.later(int(1e6 * delay_s), act),
        )
        self._trace("start", self.incarnation.replica.actor)
        if self.is_member:
            world.watch.steps.on_begun(self.number)
        if self.local.topology.epoch > world.topology.epoch:
            self._report_topology()  # The last process stored it, but ended before applying it.
        wire = Wire(
            self.local,
            world.limits,
            cluster_key=CLUSTER_KEY,
            now_us=lambda: Instant(world.now_us),
        )
        self.wire = wire
        self.transport = transport = Transport(self, world, self.local, wire)
        self.links = CheckedLinks(
            self.local,
            wire.codec,
            self.pump,
            world.limits,
            transport=transport,
            reply=transport.inbound.reply,
            overrides={},
        )
        self.links.follow(self.local.topology)
        for other in world.hosts.values():
            if other.transport is not None and self.is_member and other is not self:
                other.transport.dial(self.number)
        self.serve_redis()
        self._avoid_slow_peers(Symptoms(self._counters()))

    def _avoid_slow_peers(self, symptoms: Symptoms) -> None:
        """Keep sampling the links, as kvnode.runtime.admin.diagnosis does."""

        def sample() -> None:
            symptoms.sample(self._counters())
            self.links.avoid(symptoms.slow_peers(), self.incarnation.coordinator)
            self._avoid_slow_peers(symptoms)

        self.later(int(1e6 * SAMPLE_S), sample)

    def _counters(self) -> Counters:
        return Counters(
            elapsed_s=self._world.now_us / 1e6, ran_s=0, waited_s=0,
            stopped_s=self.links.detector.stalled_us / 1e6, syncs=0, slow_syncs=0, fetched_keys=0,
            delays=self.links.delays(),
        )  # fmt: skip

    def _lose_memory(self) -> None:
        meta, incarnations = self._all(Family.META), self.disk.incarnations
        self.wipe()
        self.disk.incarnations = incarnations
        for key, value in meta:
            if is_kept(key):
                self.disk.put(Family.META, key, value)
        record_loss(self.disk)

    def serve_redis(self) -> None:
        """Start the Redis front end of a running member, if the cluster serves that protocol."""
        if self._world.serves_redis and self.is_member and self.incarnation and not self.redis:
            self.redis = RedisFront(self, self._world)

    def _report_topology(self) -> None:
        """Have the cluster record and check the topology that this node uses."""
        world, topology = self._world, self.local.topology
        before = world.epochs.get(topology.epoch - 1)
        if before is not None and topology.epoch not in world.epochs:
            world.votes.on_topology(before, topology)
        world.note_topology(self.number, topology)

    def _on_followed(self) -> None:
        if self.local is not None:
            self._report_topology()
        if self.links is not None and self.local is not None:
            self.links.follow(self.local.topology)
            self.transport.inbound.broadcast_topology()
            self.serve_redis()  # The node may have joined the cluster.
        if self.local is not None and self.local.installer.is_removed:
            self.later(0, lambda: self._end_removed(self._world.now_us))

    def _end_removed(self, since_us: int) -> None:
        """Stop a removed node once most other nodes know of its removal.

        This mirrors kvnode.lifecycle.termination.
        """
        assert self.local is not None
        world, epoch = self._world, self.local.topology.epoch
        others = [host.local for host in world.hosts.values()]
        know = sum(each is not None and each.topology.epoch >= epoch for each in others)
        if 2 * know > len(others) or world.now_us - since_us >= _REMOVED_US:
            self.stop()
        else:
            self.later(_REMOVED_LOOK_US, lambda: self._end_removed(since_us))

    def _open(self, *, is_restored: bool) -> StartedNode:
        """Start the node, rebuilding the store if it is damaged. May raise StorageError."""
        if self.disk.rebuild_reason:
            self._rebuild(self.disk.rebuild_reason)
        try:
            return self._begin(is_restored=is_restored)
        except StorageDamaged as exc:
            self._rebuild(str(exc))
            return self._begin(is_restored=is_restored)

    def _begin(self, *, is_restored: bool) -> StartedNode:
        world = self._world
        world.incarnations += 1
        self.correction_ms = 0
        if self.is_member:
            world.watch.on_start(self.number)
        start = StartOptions(
            node_id=f"n{self.number}",
            incarnation=world.new_actor(self.slot),
            limits=world.limits,
            cluster_key=CLUSTER_KEY,
            boot=b"%d.%d" % (self.slot, self.boots),
            place=f"{self.slot:032x} machine {self.slot}",
            is_restored=is_restored,
            meant=tuple(member.id for member in world.born.members),
            config_epoch=self._filed.epoch,
        )
        damage = self.disk.damage or ("a hole in its logs",) * self.disk.has_hole
        if damage or self.is_on_copy:
            self.losses.on_store_lost()
            world.watch.loss_reports.on_forgotten(self.number)
        if has_loss(damage):
            world.watch.loss_reports.on_destroyed(self.number, EVERYTHING)
        # The cluster is bootstrapped at time 0. A node that starts empty later must learn of it.
        is_founded = world.now_us == 0
        begun = start_incarnation(
            self.disk,
            self.disk,
            start,
            born=self._filed if is_founded else replace(self._filed, epoch=PLANNED_EPOCH),
            wall_ms=lambda: self.corrected_ms,
        )
        proofs = begun.node.replica.proofs
        if damage and any(proofs.is_proven(each) for each in proofs.owned()):
            text = f"seed {world.seed}: node {self.number} counts, and was opened with {damage}"
            raise Broken("5-damage-is-doubted", text)
        return begun

    def _rebuild(self, why: str) -> None:
        self._trace("rebuild")
        self._world.watch.loss_reports.on_destroyed(self.number, self.disk.rebuild(why))
        self.losses.on_store_lost()

    def kill(self, *, keeps: bool = True) -> None:
        """Cut the power. A random part of the unsynced log survives, or none if not `keeps`."""
        assert self.incarnation is not None
        self.boots += 1
        keep = self.disk.crash(self.crash_chance(), keeps=keeps)
        self._trace("kill", keep)
        self._end("killed")

    def down(self) -> None:
        """Kill the node and keep it down until `start`, even if a rebuild is in progress."""
        if self.incarnation is not None:
            self.kill()
        self._incarnations += 1

    def end(self, why: str = "ended") -> None:
        """Kill the process but not the machine, so that the page cache keeps all writes."""
        assert self.incarnation is not None
        self._trace("end", why)
        self._end(why)

    def stop(self) -> None:
        """Stop cleanly: sync the store and mark it clean. Requests in flight are lost."""
        assert self.incarnation is not None
        self._trace("stop")
        try:
            self.disk.close()
        except StorageFenced as fenced:
            self.disk.crash(self.crash_chance())
            self._end(f"cannot stop cleanly: {fenced}")
            return
        self.disk.is_clean = True
        self._end("stopped")

    def pause(self) -> None:
        """Pause the process. It does nothing until it is resumed."""
        if self._frozen is None and self.incarnation is not None:
            self._frozen = []
            self._paused_us = self._world.now_us
            self._trace("pause")

    def resume(self) -> None:
        """Resume a paused process, which then handles the queued events in order.

        After a long pause it drops the requests of its peers, and closes their streams.
        """
        if self._frozen is None:
            return
        world = self._world
        self._trace("resume")
        frozen, self._frozen = self._frozen, None
        assert self.transport is not None
        if world.now_us - self._paused_us > 1_000 * world.limits.silence_ms + _PULSE_US:
            self.resumed_us = world.now_us
            self.pump.latches.on_stalled()
            self.transport.inbound.on_resumed((world.now_us - self._paused_us) / 1e6)
            if self.redis is not None:
                self.soon(self.redis.service.on_stalled)
                self.soon(self.redis.service.on_resumed)
        for act, args in frozen:
            world.after(0, act, *args)

    def wipe(self) -> None:
        """Erase the disk. The node must not be running."""
        assert self.incarnation is None
        self.disk.wipe()
        self.losses.on_store_lost()
        self._world.watch.loss_reports.on_forgotten(self.number)
        self._trace("wipe")

    def restore(self, image: Image) -> None:
        """Restore an older disk image. The node must not be running."""
        assert self.incarnation is None
        self.disk.restore(image)
        self.is_on_copy = True
        self._trace("restore")
        self._world.watch.contact.on_restore(self.number)

    def mark_unproven(self) -> None:
        """Mark the store as unproven. The node must not be running."""
        assert self.incarnation is None
        self.disk.open()
        batch = WriteBatch()
        mark_all_unproven(batch)
        self.disk.write(batch)
        self.disk.flush()
        self._world.watch.loss_reports.on_forgotten(self.number)

    def set_clock(self, ahead_ms: int) -> None:
        """Offset the node's physical clock. It and its peers notice with the next heartbeats."""
        self.ahead_ms = ahead_ms
        self._trace("clock", ahead_ms)
        self._world.watch.on_clock(ahead_ms)

    def fail(self, exc: BaseException) -> None:
        """End the node because of a refusal or a storage error."""
        if self.incarnation is None:
            return
        self._trace("fails", type(exc).__name__)
        damaged = isinstance(exc, StorageDamaged)
        self._end(f"{type(exc).__name__}: {exc}")
        if damaged:
            self.disk.rebuild_reason = str(exc)
        if damaged or (isinstance(exc, RestartRequired) and self._world.limits.memory_store_bytes):
            self._world.after(_RESTART_US, self._restart, self._incarnations)

    def turn_away(self) -> None:
        """Close the node's streams, so that waiting clients and peers use other nodes."""
        self._trace("blocked")
        assert self.transport is not None
        self.transport.inbound.end_streams()
        front = self._world.front(self.number) if self.is_member else None
        if front is not None:
            front.service.turn_away()
        if self.redis is not None:
            self.redis.service.end_connections()

    def _restart(self, incarnation: int) -> None:
        if self.incarnation is None and self._incarnations == incarnation:
            self.start()

    def _end(self, why: str) -> None:
        transport, self.transport, self.links = self.transport, None, None
        self.incarnation = self.local = self.pump = self._frozen = None
        self.why_ended = why
        self.disk.open_read_only()  # the checker reads the stores of stopped nodes
        if transport is not None:
            transport.close()
        if self.redis is not None:
            self.redis.end()
            self.redis = None
            self._world.sockets.on_ended(self.number)

    # ---- inspection ----------------------------------------------------------------------------

    def _all(self, family: Family) -> list[tuple[bytes, bytes]]:
        return [*scan_all(self.disk, family)]

    def read_records(self) -> None:
        """Read every record, raising StorageDamaged if one is unreadable."""
        self._all(Family.RECORDS)

    def conflict_log(self) -> ConflictLog:
        """Recount the open conflicts and the conflict log from the store."""
        log = ConflictLog(bytes_max=self._world.limits.conflict_log_bytes)
        log.load(len(self._all(Family.CONFLICTS)), self._all(Family.CONFLICT_LOG))
        return log

    def entries(self) -> list[ConflictLogEntry]:
        """Return the conflict log."""
        return [decode_entry(*pair) for pair in self._all(Family.CONFLICT_LOG)]

    def check_trees(self) -> None:
        """Assert that the hash trees match the stored records.

        A record that was damaged on disk keeps its old hash in the tree until it is read.
        """
        assert self.incarnation is not None
        trees = self.incarnation.replica.trees
        trees.check()
        if not trees.census.is_estimate:
            count = len(self._all(Family.RECORDS))
            assert trees.census.records == count, f"seed {self._world.seed}"
        partitions = self._world.topology.partitions
        expected = [[0] * LEAVES for _ in range(partitions)]
        damaged = set()
        for name, data in self._all(Family.RECORDS):
            key = StorageKey(name)
            partition, leaf = trees.partition_of(key), trees.leaf_of(key)
            try:
                verify(key, data)
                expected[partition][leaf] ^= fingerprint(key, data)
            except DamagedRecord:
                damaged.add((partition, leaf))
        for partition in filter(trees.is_known, map(Partition, range(partitions))):
            held = trees.leaves(partition, 1, 0, LEAVES)
            wrong = [leaf for leaf in range(LEAVES) if held[leaf] != expected[partition][leaf]]
            assert damaged.issuperset((partition, leaf) for leaf in wrong), (
                f"seed {self._world.seed}: node {self.number}: {partition}"
            )
