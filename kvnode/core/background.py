"""Background: the roof over what a node does in the background to be equal to the other owners.

It owns the sweeps and exchanges that this node asks for, its answers to others', the mending, the
rebuilding of trees, the reaping, the settling, the handoff of the conflict log and the cleanup;
gives each its time in a turn, and hands each the answers that are its own, by the top bits of their
ids.

Laws: nothing here is waited for by a client; a turn in which nothing is due costs a few
comparisons; floors and trees are only ever compared as of one instant.
Tests: tests/unit/core/test_background.py; as whole clusters: tests/sim/test_anti_entropy.py.
Left out: hints (kvnode.core.handoff.delivery).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from kvnode.core.antientropy.cleanup import CLEAN_ID, Cleanup
from kvnode.core.antientropy.exchange import Shared
from kvnode.core.antientropy.exchanges import EXCHANGE_ID
from kvnode.core.antientropy.key_repair import Mender
from kvnode.core.antientropy.reaping import REAP_ID, Reaping
from kvnode.core.antientropy.responder import ANSWER_ID, Answers, Holdings, PeerFloors
from kvnode.core.antientropy.schedule import Schedule
from kvnode.core.antientropy.tree_rebuild import REBUILD_ID, Rebuilding
from kvnode.core.background_messages import (
    Ask,
    AskState,
    KeepLosers,
    LogLosers,
    PeerAsks,
    PeerTells,
    Prune,
    SettleAsk,
    SettleTell,
    TakeOver,
    Tell,
    TellKeys,
    TellLogged,
    TellPruned,
    TellState,
)
from kvnode.core.conflicts.log_handoff import LogHandoff, is_log_handoff
from kvnode.core.conflicts.pruning import Pruner
from kvnode.core.conflicts.settling import SETTLE_ID, Settling
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.limits import Limits
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaReadReply,
    ReplicaWriteReply,
    Scanned,
)
from kvnode.core.replica.copied import take_copy
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.row_epochs import RowEpochs
from kvnode.core.timer_wheel import earliest

_KIND = 0b1111 << 60


@dataclass(frozen=True, slots=True)
class Convergence:
    """How this node stands, for those who wait until all are equal."""

    unproven: tuple[Partition, ...]
    unknown: tuple[Partition, ...]
    """Partitions whose trees are being rebuilt."""
    under_way: int
    """Exchanges and keys that are being mended, here or for others."""
    roots: dict[tuple[NodeNumber, Partition], int] = field(default_factory=dict)
    """For each other owner and partition: the root of what both own."""


class Background:
    """The background work of one node."""

    __slots__ = (
        "_replica",
        "_rows",
        "answers",
        "cleanup",
        "holdings",
        "log_handoff",
        "mender",
        "pruner",
        "reaping",
        "rebuilding",
        "schedule",
        "settling",
    )  # fmt: skip

    def __init__(
        self, replica: Replica, limits: Limits, is_healthy: Callable[[NodeNumber], bool]
    ) -> None:
        self._replica = replica
        self.holdings = Holdings(
            replica.number,
            replica.last_own,
            replica.trees,
            replica.floors,
            replica.proving,
            lambda: replica.topology,
        )
        self.mender = Mender(
            replica.number,
            replica.questions,
            window=limits.exchange_window,
            per_s=limits.exchange_keys_per_s,
        )
        self.reaping = Reaping(replica, self.holdings, limits)
        self.answers = Answers(self.holdings, self._on_peer_floors)
        self.schedule = Schedule(
            self.holdings, self.mender, limits, self._on_peer_floors, replica.questions
        )
        self.pruner = Pruner(replica, limits)
        self.settling = Settling(replica, limits, is_healthy)
        self.log_handoff = LogHandoff(replica, is_healthy)
        self.cleanup = Cleanup(replica)
        self.schedule.former.give_up = self._give_up
        self.schedule.exchanges.copies.store = partial(take_copy, replica)
        self._rows = RowEpochs(replica.topology)
        self.schedule.changed_after = self._rows.changed_after
        self.rebuilding = Rebuilding(replica)

    # ---- what happens --------------------------------------------------------------------

    def on_up(self, node: NodeNumber, now: Instant) -> None:
        """A node can be reached."""
        self.reaping.on_down(node)  # what an earlier life had asked may have come after its end
        self.schedule.on_up(node, now)

    def on_down(self, node: NodeNumber, now: Instant, out: Outbox) -> None:
        """A node cannot be reached."""
        self.schedule.on_down(node)
        self.reaping.on_down(node)
        self.mender.on_down(node, now, out)
        self.settling.on_down(node)

    def follow(self, now: Instant) -> None:
        """Another topology is in force: what was told of partitions with other owners is void."""
        before = self._rows.epoch
        self._rows.follow(self._replica.topology)
        changed = self._rows.changed_after(before)
        self.schedule.follow(changed, now)
        self.answers.follow(changed)
        self.reaping.follow(changed)
        self.settling.follow(changed)
        self.log_handoff.follow()

    def asked_for(self, event: PeerAsks) -> list[StorageKey]:
        """Return the records that the turn which answers must see."""
        return [ask.key for ask in event.asks if isinstance(ask, AskState | LogLosers | Prune)]

    def told_of(self, event: PeerTells) -> list[StorageKey]:
        """Return the records that the turn which hears it must see."""
        copies = (tell for tell in event.tells if isinstance(tell, TellKeys) and tell.records)
        return [key for tell in copies for key in tell.keys]

    def on_asks(
        self, sender: NodeNumber, asks: Sequence[Ask | SettleAsk], wall_ms: int, out: Outbox
    ) -> None:
        """A peer compares its records with ours, or settles conflicts."""
        for ask in asks:
            if isinstance(ask, AskState | LogLosers | Prune):
                self.pruner.on_ask(sender, ask, wall_ms, out)
            elif isinstance(ask, KeepLosers):
                self.log_handoff.on_ask(sender, ask, out)
            elif self._replica.has_reserve or not isinstance(ask, TakeOver):
                # Floors for which there is no room are taken over after a later exchange.
                self._replica.note_changes()
                self.answers.on_ask(sender, ask, out)

    def on_tells(
        self,
        sender: NodeNumber,
        tells: Sequence[Tell | SettleTell],
        now: Instant,
        wall_ms: int,
        out: Outbox,
    ) -> None:
        """A peer answers what we asked."""
        self._replica.note_changes()
        for tell in tells:
            if isinstance(tell, TellLogged) and is_log_handoff(tell.id):
                self.log_handoff.on_tell(sender, tell, now)
            elif isinstance(tell, TellState | TellLogged | TellPruned):
                self.settling.on_tell(sender, tell, now, wall_ms, out)
            elif tell.id & _KIND == REAP_ID:
                self.reaping.on_tell(sender, tell)
            else:
                self.schedule.on_tell(sender, tell, now, out)

    def on_read_reply(
        self, sender: NodeNumber, reply: ReplicaReadReply, now: Instant, out: Outbox
    ) -> None:
        """An owner says what it holds of a key that is being mended."""
        self.mender.on_read_reply(sender, reply, now, out)

    def on_write_reply(
        self, sender: NodeNumber, reply: ReplicaWriteReply, now: Instant, out: Outbox
    ) -> None:
        """An owner has merged what it was sent."""
        if reply.id & _KIND == SETTLE_ID:
            self.settling.on_write_reply(sender, reply, now, out)
        else:
            self.mender.on_write_reply(sender, reply, now, out)

    def wanted(self, event: Scanned) -> Sequence[StorageKey]:
        """Return the records that the turn which takes a slice must see."""
        return self.reaping.wanted(event) if event.id & _KIND == REAP_ID else ()

    def on_scanned(self, event: Scanned, now: Instant, out: Outbox) -> None:
        """A slice of the local store was read."""
        self._replica.note_changes()
        match event.id & _KIND:
            case kind if kind == ANSWER_ID:
                self.answers.on_scanned(event.id, event.pairs, out)
            case kind if kind == EXCHANGE_ID:
                self.schedule.on_scanned(event.id, event.pairs, now, out)
            case _ if is_log_handoff(event.id):
                self.log_handoff.on_scanned(event, now, out)
            case kind if kind == SETTLE_ID:
                self.settling.on_scanned(event.id, event.pairs, now)
            case kind if kind == REAP_ID:
                self.reaping.on_scanned(event, now)
            case kind if kind == CLEAN_ID:
                self.cleanup.on_scanned(event, now)
            case _:
                assert event.id & _KIND == REBUILD_ID
                self.rebuilding.on_scanned(event, now)

    def on_time(
        self,
        now: Instant,
        wall_ms: int,
        out: Outbox,
        *,
        is_busy: bool = False,
        is_time_sure: bool = True,
    ) -> None:
        """Do what is due, at the end of a turn. What goes by the time and is for good, reaping and
        the conflict log's purge, waits until others confirm this node's clock."""
        self._replica.note_changes()
        self.answers.is_busy = is_busy
        self.schedule.on_time(now, out, is_busy=is_busy)
        self.mender.on_time(now, out)
        self.reaping.on_time(now, wall_ms, out, is_busy=is_busy, is_allowed=is_time_sure)
        self.settling.on_time(now, wall_ms, out, is_busy=is_busy, is_allowed=is_time_sure)
        self.log_handoff.on_time(now, out)
        self.cleanup.on_time(now, out, is_busy=is_busy)
        self.rebuilding.on_time(now, out, is_busy=is_busy)

    def next_wake(self, now: Instant) -> Instant | None:
        """Return when there is something to do without an event."""
        return earliest(
            self.schedule.next_wake(),
            self.mender.next_wake(now),
            self.reaping.next_wake(),
            self.settling.next_wake(),
            self.log_handoff.next_wake(),
            self.cleanup.next_wake(),
            self.rebuilding.next_wake(),
        )

    # ---- for people ----------------------------------------------------------------------

    def standing(self) -> Convergence:
        """Return how this node stands. Costs O(partitions)."""
        replica = self._replica
        roots = {}
        for partition in replica.proving.owned():
            for node in replica.topology.holders(partition, replica.topology.replicas):
                view = self.holdings.shared(node, partition)
                if view is not None:
                    roots[node, partition] = replica.trees.root(partition, view.least_n)
        return Convergence(
            replica.proving.unproven,
            replica.trees.unknown,
            self.schedule.exchanges.under_way + self.mender.under_way + self.answers.under_way,
            roots,
        )

    # ---- within --------------------------------------------------------------------------

    def _on_peer_floors(self, peer: NodeNumber, view: Shared, heard: PeerFloors) -> None:
        self.reaping.on_peer_floors(peer, view, heard)

    def _give_up(self, partition: Partition) -> None:
        self.cleanup.give_up(partition)
        self.reaping.on_given_up(partition)
