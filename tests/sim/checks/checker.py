"""The checker, which observes every event of a simulated cluster and checks it immediately.

It dispatches to the rules for single storage writes (tests/sim/checks/steps.py) and for responses
(tests/sim/checks/answers.py). The rules for a whole cluster at the end of a phase are in
tests/sim/checks/invariants.py. Written values are unique, so a value identifies its write.

Invariants:
- A check never affects the simulation.
- A violation raises `Broken` with the invariant's name, the seed and the key's event log.

tests/sim/checks/test_checks.py and tests/sim/bugs/test_detection.py show that the checks can fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, keyspace_of
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    GetResult,
    NodeNumber,
    PeerMessage,
    PutResult,
    ReplicaRead,
    ReplicaWrite,
    Result,
)
from kvnode.core.node import Node
from kvnode.core.replica.conflict_log import DamagedEntry, key_of
from kvnode.core.replica.hints import split_hint_key
from kvnode.core.replica.tombstones import key_in
from kvnode.core.ring.topology import Durability, TransferStage
from kvnode.core.versions.duplicates import WriteIdentity
from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    Vote,
    covers,
    covers_all,
    join,
)
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.record import metadata_of
from kvnode.storage.port import Engine, ReadFailure, StorageDamaged, scan_all
from tests.sim.checks.answers import Answers
from tests.sim.checks.cleanup_checks import CleanupChecks
from tests.sim.checks.commit_batches import CommitBatches
from tests.sim.checks.conditional_checks import ConditionalChecks
from tests.sim.checks.contact import Contact
from tests.sim.checks.excuses import Excuse, Excuses, Granted, Rule
from tests.sim.checks.floor_history import FloorHistory
from tests.sim.checks.history import FAILED as FAILED
from tests.sim.checks.history import NOT_APPLIED as NOT_APPLIED
from tests.sim.checks.history import OK as OK
from tests.sim.checks.history import UNCERTAIN as UNCERTAIN
from tests.sim.checks.history import KeyHistory, Level, is_seen_by
from tests.sim.checks.history import Read as Read
from tests.sim.checks.history import Write as Write
from tests.sim.checks.levels import Levels
from tests.sim.checks.loss_reports import LossReports
from tests.sim.checks.slots import Slots
from tests.sim.checks.steps import Steps, hint_of, loser_of
from tests.sim.checks.stores import Held, Stores, WriteOutcomes
from tests.sim.checks.story import Answer, Broken, Removed, Stored, TypedRecord, brief_key
from tests.sim.world.keys import header_of, is_conditional, is_typed
from tests.sim.world.losses import actors_of

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

KEY_IN: dict[Family, Callable[[bytes], StorageKey]] = {
    Family.RECORDS: StorageKey,
    Family.CONFLICTS: StorageKey,
    Family.TOMBSTONES: key_in,
    Family.HINTS: lambda name: split_hint_key(name)[1],
    Family.CONFLICT_LOG: key_of,
}
"""For each column family whose entries belong to a key, the function that extracts the key."""
_OpenRequest = tuple[ClientWrite | ClientGet, Read | None, int]


class Watch:
    """The checker. It observes every disk write and every client operation."""

    def __init__(self, cluster: Cluster) -> None:
        self.writes: list[Write] = []
        self.reads: list[Read] = []
        self.acknowledgements: list[tuple[Write, int, int]] = []
        """Each acknowledged attempt of a write, with the times of its request and its response."""
        self.gone: set[NodeNumber] = set()
        """The members whose machines were declared lost."""
        self.healed_us: int | None = None
        """The time since which no fault is active and no hint is pending."""
        self.is_unsafe = False
        """Whether all copies of a record may be damaged at once, so that data loss is no
        violation.
        """
        self.lead_ms = cluster.limits.max_skew_ms
        """An upper bound on how far the cluster's hybrid clock has been ahead of true time."""
        self.ahead_ms = self.lag_ms = 0
        """How far any node's physical clock has been ahead of true time, and how far behind."""
        self.started_us = self.damaged_us = -1
        """When a node last started, and when a fault last damaged or destroyed a disk."""
        self.disk_faults = 0
        self.hinted: set[StorageKey] = set()
        """The keys for which a fallback node has ever stored a hint."""
        self.fallback_read_us: dict[StorageKey, int] = {}
        """When a fallback node was last asked for a typed key's header or one of its members."""
        self.excuses = Excuses()
        self.contact = Contact(cluster)
        self.node_clock = FloorHistory(cluster)
        self.unproven_us: dict[int, int] = {}
        """For each partition, when one of its replicas last sent a message while unproven."""
        self.stores = Stores()
        self.write_outcomes = WriteOutcomes()
        self.writes_by_id: dict[bytes, Write] = {}
        self.slots = Slots()
        self.levels = Levels(cluster)
        self.steps = Steps(cluster, self)
        self.answers = Answers(cluster, self)
        self.conditional = ConditionalChecks(cluster)
        self.cleanup = CleanupChecks(cluster)
        self.commits = CommitBatches(cluster)
        self.loss_reports = LossReports(cluster)
        self._cluster = cluster
        self._keys: dict[StorageKey, KeyHistory] = {}
        self._only_copy_failed_us: dict[str, int] = {}
        """When a disk last failed while a keyspace had w = 1, by its stored name."""
        self._expiry: dict[bytes, int] = {}
        self._corrected_expiries: dict[bytes, set[int]] = {}
        self._open_requests: dict[tuple[NodeNumber, int, int], _OpenRequest] = {}
        """Requests that a node has not answered, by (node, session, id)."""
        self._sent_on: dict[tuple[NodeNumber, int], ClientWrite] = {}
        """Forwarded writes, by the forwarding node and its request id."""
        self._judged: set[tuple[NodeNumber, PutResult]] = set()
        """The results of forwarded writes that were checked: (recipient, result without its id)."""

    # ---- events from nodes and faults ----------------------------------------------------------

    def on_clock(self, ahead_ms: int) -> None:
        """Record a new offset of a physical clock from true time (negative if it is behind)."""
        self.lead_ms = max(self.lead_ms, ahead_ms + self._cluster.limits.max_skew_ms)
        self.ahead_ms = max(self.ahead_ms, ahead_ms)
        self.lag_ms = max(self.lag_ms, -ahead_ms)

    def on_start(self, node: NodeNumber) -> None:
        """Handle the start of a node, which may have lost data with the end of its log."""
        self.started_us = self._cluster.now_us
        # The new process reuses the session numbers of requests that the old one left unanswered.
        self._open_requests = {at: x for at, x in self._open_requests.items() if at[0] != node}
        self.steps.on_start(node)
        self.conditional.steps.on_start(node)
        self.node_clock.on_start(node)
        held = self.stores.held
        before = {place[2]: it.record for place, it in held.items() if place[:2] == (node, 0)}
        self.stores.on_start(node, self._cluster.hosts[node].engine)
        for key, seen in self.stores.lost_by(node):
            if not covers_all(self.steps.reaped.get(key, NOTHING_SEEN), seen):
                self._note_loss(key)
        self._find_logged(node)
        for name, record in before.items():
            key = StorageKey(name)
            if self._cluster.keyspace_of(key).durability is Durability.PERIODIC:
                now = self.stores.held.get((node, Family.RECORDS, name))
                kept = NOTHING_SEEN if now is None else now.record.context
                self._note_unsynced_loss(key, record.context, kept)

    def _note_unsynced_loss(self, key: StorageKey, before: Context, kept: Context) -> None:
        """Record which writes a replica had before a crash and no longer has after it."""
        if covers_all(kept, before):
            return
        history = self.of(key)
        for write in history.writes:
            dots = self.dots_of(write) or self.dots_ahead_of(write)
            if any(covers(before, dot) and not covers(kept, dot) for dot in dots):
                history.unsynced_lost.add(write)

    def on_gone(self, node: NodeNumber) -> None:
        """Handle the permanent loss of a machine and its disk. Its replacement starts empty."""
        self.steps.on_gone(node)
        self.gone.add(node)
        for key in self.stores.kept_by(node):
            self._note_loss(key)

    def on_damage(self) -> None:
        """A fault damages or destroys a disk."""
        self.damaged_us = self._cluster.now_us
        self.disk_faults += 1
        self._note_single_copies()

    def _note_loss(self, key: StorageKey) -> None:
        """Record that a replica has lost its data for a key."""
        self.of(key).losses_us.append(self._cluster.now_us)
        self._note_single_copies()

    def _note_single_copies(self) -> None:
        """A disk fails: record the keyspaces in which it may have held the only copy of a write."""
        for keyspace in self._cluster.topology.keyspaces:
            if keyspace.w == 1 and keyspace.stage is not TransferStage.HANDING_OVER:
                self._only_copy_failed_us[keyspace.stored] = self._cluster.now_us

    def _find_logged(self, node: NodeNumber) -> None:
        """Record the entries in a starting node's conflict log as durable."""
        try:
            pairs = scan_all(self._cluster.hosts[node].engine, Family.CONFLICT_LOG)
            places = [loser_of(*pair) for pair in pairs]
        except (StorageDamaged, DamagedEntry):
            return
        for place in places:
            self.stores.logged.setdefault(place, {})[node] = None

    def on_write(self, node: NodeNumber, engine: Engine, batch: WriteBatch) -> None:
        """Check what a node is about to store."""
        last = {(family, name): data for family, name, data in batch.changes}
        if (incarnation := self._cluster.hosts[node].incarnation) is not None:
            self._cluster.hosts[node].losses.note_issued(incarnation.replica)
            keys = (StorageKey(name) for family, name in last if family is Family.RECORDS)
            for partition in {*map(self._cluster.partition_of, keys)}:
                actors = actors_of(incarnation.replica, partition)
                self.steps.issuers.update(dict.fromkeys(actors, node))
        self.conditional.steps.on_write(node, engine, last)
        node_clock = {
            name: data for (family, name), data in last.items() if family is Family.FLOORS
        }
        if node_clock:
            # before the records removed in the same turn
            self.steps.on_floors(node, node_clock, engine)
            synced = partial(self.node_clock.note_synced, node, node_clock)
            self.stores.when_durable(node, engine.written + 1, synced)
        for family, start, end in batch.ranges:
            if family is Family.RECORDS:
                self._on_given_up(node, start, end)
            self.stores.empty(node, family, start, end)
        self.hinted.update(KEY_IN[family](name) for family, name in last if family is Family.HINTS)
        for (family, name), data in last.items():
            if family is Family.HINTS and data is not None:
                self.levels.on_hint(node, *split_hint_key(name))
        unchecked = [
            place for place, data in last.items() if self._is_unchecked(node, *place, data)
        ]
        for place in unchecked:
            del last[place]
        for (family, name), data in last.items():
            if family is Family.CONFLICT_LOG and data is not None:
                self.steps.on_logged(node, name, data)
        for (family, name), data in last.items():
            match family:
                case Family.RECORDS:
                    self._on_record(node, StorageKey(name), data, engine)
                case Family.HINTS:
                    self._on_hint(node, name, data, engine)
                case Family.CONFLICT_LOG if data is not None:
                    self._on_logged(node, name, data, engine)

    def _on_given_up(self, node: NodeNumber, start: bytes, end: bytes | None) -> None:
        """A node removes a whole range of records."""
        found = [
            (StorageKey(name), held.record)
            for (holder, family, name), held in self.stores.held.items()
            if (holder, family) == (node, Family.RECORDS)
            and start <= name
            and (end is None or name < end)
        ]
        for key, record in found:
            self._cluster.trace("give up", node, Removed(key))
            if not self._cluster.is_unchecked(key):
                self.steps.on_given_up(node, key, record)
            self.stores.give_up(node, key)

    def _is_unchecked(
        self, node: NodeNumber, family: Family, name: bytes, data: bytes | None
    ) -> bool:
        """Return whether an entry belongs to a key that the rules for single writes skip."""
        if family not in KEY_IN or not self._cluster.is_unchecked(key := KEY_IN[family](name)):
            return False
        if family is Family.RECORDS:
            self.cleanup.on_write(node, key, data)
        if is_typed(key) and family in (Family.RECORDS, Family.HINTS):
            what = "store" if family is Family.RECORDS else "hint"
            self._note(header_of(key), what, node, TypedRecord(key, data, family is Family.HINTS))
        if family is Family.RECORDS and data is not None:
            self._cluster.passing.on_stored(node, key)
        return True

    def on_sync(self, node: NodeNumber) -> None:
        """A node's log has been synced."""
        self.stores.on_sync(node, self._cluster.hosts[node].engine.durable)

    def on_message(self, source: NodeNumber, target: NodeNumber, message: PeerMessage) -> None:
        """Observe a message that a node receives from a peer or from itself."""
        key = getattr(message, "key", None)
        if isinstance(message, ClientWrite):
            self._cluster.passing.on_put(message)
        if isinstance(message, ReplicaRead | ReplicaWrite) and is_conditional(message.key):
            self.conditional.steps.on_request(source, target, message)
        if key is not None and self._cluster.is_unchecked(key):
            return
        if isinstance(message, ClientWrite):
            self.steps.offer(target, message.key, message.write_id)
            self.slots.on_put(target, message)
            self._sent_on[source, message.id] = message
            return
        if isinstance(message, ReplicaWrite):
            self.slots.on_message(source, target, message)
        self.steps.on_message(source, target, message)

    def on_sent(
        self, source: NodeNumber, target: NodeNumber, messages: Sequence[PeerMessage]
    ) -> None:
        """Observe the messages that a node sends to a peer or to itself.

        A forwarded write's `ok` is checked here, when the coordinator sends it. By the time the
        client receives it, the key may have new replicas that are still fetching their data.
        """
        self.contact.look()
        incarnation = self._cluster.hosts[source].incarnation
        if incarnation is not None and not incarnation.replica.is_proven:
            self._note_unproven(incarnation)
        for message in messages:
            if type(message) is ReplicaWrite:
                self.steps.note_versions(message)  # a store sees only the last write of each turn
            if type(message) is ReplicaRead and message.is_fallback:
                self.of(message.key).fallback_read_us = self._cluster.now_us
                self.fallback_read_us[header_of(message.key)] = self._cluster.now_us
            if type(message) is not PutResult:
                continue
            put = self._sent_on.get((target, message.id))
            write = None if put is None else self.writes_by_id.get(put.write_id)
            if put is not None and write is not None and not self._cluster.is_unchecked(put.key):
                self.answers.on_put_result(source, write, put, message)
                self._judged.add((target, message._replace(id=0)))

    def _note_unproven(self, incarnation: Node) -> None:
        rows, now_us = incarnation.topology.owner_numbers, self._cluster.now_us
        for partition in incarnation.replica.proofs.unproven:
            if incarnation.number in rows[partition]:
                self.unproven_us[partition] = now_us

    def on_request(self, node: NodeNumber, session: int, request: ClientWrite | ClientGet) -> None:
        """Observe a client request that a node receives."""
        read = None
        if isinstance(request, ClientWrite):
            self._cluster.passing.on_put(request)
            self.cleanup.on_request(request)
            self.commits.on_request(node, request)
        if self._cluster.is_unchecked(request.key):
            self._open_requests[node, session, request.id] = (request, None, self._cluster.now_us)
            return
        if isinstance(request, ClientWrite):
            self.steps.offer(node, request.key, request.write_id)
            self.slots.on_put(node, request)
            self._note_expiry(request)
            if (write := self.writes_by_id.get(request.write_id)) is not None:
                write.seen = join(write.seen, request.seen)
                if request.operation.expires_ms:
                    self.of(write.key).expiring[write] = None
        else:
            read = Read(request.key, self._cluster.now_us, r=request.r)
            read.level = self.levels.of(request.key, request.scope)
        self._open_requests[node, session, request.id] = (request, read, self._cluster.now_us)

    def on_answer(self, node: NodeNumber, session: int, result: Result) -> None:
        """Check a response that a node sends to a client."""
        request, read, at_us = self._open_requests.pop((node, session, result.id), (None, None, 0))
        if request is None:
            return
        self.contact.on_response(at_us, request.deadline_us)
        if isinstance(request, ClientGet):
            self._cluster.passing.on_get_result(request, result)
        self._note(request.key, "answer", node, session, Answer(request.key, result))
        if self._cluster.is_unchecked(request.key):
            return
        if isinstance(request, ClientWrite) and isinstance(result, PutResult):
            write = self.writes_by_id.get(request.write_id)
            if write is not None:
                self.acknowledgements.append((write, at_us, self._cluster.now_us))
                self.answers.on_acknowledged(write, request.write_id, result)
                if (node, result._replace(id=0)) not in self._judged:
                    self.answers.on_put_result(node, write, request, result)
        elif read is not None and isinstance(result, GetResult) and not result.digest:
            self.answers.on_get_result(node, read, result)
        elif read is not None and isinstance(result, GetResult) and result.value is not None:
            # only one replica's part of a direct read
            self.answers.check_shown(node, read.key, result)
        if isinstance(request, ClientWrite):
            self._cluster.passing.on_put_result(request, result)

    # ---- events from clients -------------------------------------------------------------------

    def began(self, operation: Write | Read) -> None:
        """A caller begins an operation."""
        if isinstance(operation, Read):
            self.reads.append(operation)
            return
        self.writes.append(operation)
        self.of(operation.key).add(operation)
        self.on_attempt(operation)

    def on_attempt(self, write: Write) -> None:
        """Register a write's ids after an attempt got a new write id and timestamp."""
        for write_id in write.write_ids:
            self.writes_by_id[write_id] = write

    def ended(self, operation: Write | Read) -> None:
        """Check an operation whose result has been returned to its caller."""
        what = f"of client {operation.client}: {operation.outcome},"
        self._note(operation.key, "end", what, operation.value)
        if isinstance(operation, Read):
            operation.ended_us = self._cluster.now_us
            self.check_read(operation)
        elif operation.outcome == OK:
            most = max(numbers.w for numbers in self._cluster.numbers_of(operation.key))
            operation.is_weak = 0 < operation.w < most
            self.of(operation.key).on_acknowledged(operation)
        elif operation.outcome == NOT_APPLIED:
            self.answers.on_not_applied(operation)

    @property
    def is_awaiting(self) -> bool:
        """Whether any operation is still in flight."""
        return any(call.outcome is None for calls in (self.reads, self.writes) for call in calls)

    def check_read(self, read: Read) -> None:
        """Check a read if it succeeded."""
        if read.outcome == OK:
            self.answers.on_read(read)

    # ---- queries -------------------------------------------------------------------------------

    def of(self, key: StorageKey) -> KeyHistory:
        """Return the history of a key."""
        history = self._keys.get(key)
        if history is None:
            history = self._keys[key] = KeyHistory()
        return history

    def all_keys(self) -> list[StorageKey]:
        """Return all keys that were ever written, except those with rules of their own."""
        return [key for key in self._keys if not self._cluster.is_unchecked(key)]

    def dots_of(self, write: Write) -> list[Dot]:
        """Return the dots of all versions of a write that were seen."""
        return [dot for name in write.write_ids for dot in self.write_outcomes.dots.get(name, ())]

    def last_dots_of(self, write: Write) -> list[Dot]:
        """Return the dots of the versions that have the write's latest timestamp."""
        return (
            list(self.write_outcomes.dots.get(write.write_ids[-1], ())) if write.write_ids else []
        )

    def dots_ahead_of(self, write: Write) -> list[Dot]:
        """Return the dots of the versions that supersede a write by write id, and so count for
        it.
        """
        return [
            dot
            for name in write.write_ids[-1:]
            for dot in self.write_outcomes.ahead_of(
                write.key, WriteIdentity(name, write.is_explicit)
            )
        ]

    def applied_beside(self, write: Write) -> Iterator[Write]:
        """Yield the other writes of a write's key that some node has applied, newest first."""
        for other in reversed(self.of(write.key).writes):
            if other is not write and (other.outcome == OK or self.dots_of(other)):
                yield other

    def has_successor(self, write: Write) -> bool:
        """Return whether a write that some node has applied may have superseded this one."""
        dots = self.last_dots_of(write)
        return any(
            is_seen_by([other], dots)
            or (not other.is_explicit and self._applied_stamp(other) > write.stamps[-1])
            for other in self.applied_beside(write)
        )

    def _applied_stamp(self, write: Write) -> int:
        """Return the newest timestamp under which a node has applied a write."""
        attempts = zip(write.write_ids, write.stamps, strict=True)
        applied = (stamp for write_id, stamp in attempts if write_id in self.write_outcomes.dots)
        return max(applied, default=write.stamps[0])

    def may_be_lost(self, write: Write, granted: Granted) -> bool:
        """Return whether a granted excuse allows the loss of an acknowledged write."""
        if Excuse.PERIODIC_DURABILITY in granted and write in self.of(write.key).unsynced_lost:
            return True
        return self._may_be_destroyed(
            write.key, write.began_us, granted, w=write.w, level=write.level
        )

    def may_be_lost_since(self, key: StorageKey, began_us: int, granted: Granted) -> bool:
        """Like `may_be_lost`, but for an increment, whose versions the checker cannot identify."""
        is_periodic = self._cluster.keyspace_of(key).durability is Durability.PERIODIC
        if Excuse.PERIODIC_DURABILITY in granted and is_periodic and began_us <= self.started_us:
            return True
        return self._may_be_destroyed(key, began_us, granted, w=0)

    def _may_be_destroyed(
        self,
        key: StorageKey,
        began_us: int,
        granted: Granted,
        *,
        w: int,
        level: Level | None = None,
    ) -> bool:
        """Return whether every disk that held a write may have failed since the write began."""
        if Excuse.ALL_COPIES_LOST not in granted:
            return False
        if self.levels.may_be_lost(key, began_us, level):
            return True
        failed_us = max([self.damaged_us, *self.of(key).losses_us])
        if self.is_unsafe:  # damage to a log, or a restored image, takes effect at the next start
            return began_us <= max(failed_us, self.started_us)
        if w != 1:
            failed_us = self._only_copy_failed_us.get(keyspace_of(key), -1)
        return began_us <= failed_us

    def require(self, key: StorageKey, rule: Rule) -> None:
        """Report a violation of a rule for a key, unless excuses explain it."""
        if (finding := self.excuses.judge(rule)) is not None:
            self.fail(finding.invariant, key, finding.message)

    def note_mistimed(self, node: NodeNumber, version: Version, new: Record) -> None:
        """Treat a version whose timestamp exceeds the allowed clock skew as seen by a plain put.

        A plain put supersedes such a version even though its own timestamp is lower.
        """
        latest_ms = self._cluster.hosts[node].wall_ms + self._cluster.limits.max_skew_ms
        if version.timestamp < timestamp(latest_ms + 1):
            return
        for heir in new.versions:
            write = self.writes_by_id.get(heir.write_id)
            if write is not None and not heir.is_explicit:
                write.seen = join(write.seen, Context({}, frozenset((version.dot,))))

    def _note_expiry(self, request: ClientWrite) -> None:
        """Record an attempt's expiry, which expiries.py has checked against its node's time."""
        name, expires_ms = request.write_id, request.operation.expires_ms
        if (earlier_ms := self._expiry.get(name, expires_ms)) != expires_ms:
            self._corrected_expiries.setdefault(name, set()).add(earlier_ms)
        self._expiry[name] = expires_ms
        for touch in self.of(request.key).touches if expires_ms else ():
            if request.timestamp in (touch.stamp, *(stamp for stamp, _ in touch.earlier)):
                touch.earlier.append((request.timestamp, expires_ms))

    def expiries_of(self, write: Write) -> set[int]:
        """Return the expiry of a write, and any that other nodes have given its attempts."""
        others = (self._corrected_expiries.get(name, ()) for name in write.write_ids)
        return {self.expiry_of(write)}.union(*others)

    def expiry_of(self, write: Write) -> int:
        """Return when a write expires, ms since 1970; 0: never."""
        return max((self._expiry.get(name, 0) for name in write.write_ids), default=0)

    def votes(self, key: StorageKey) -> set[Vote]:
        """Return all votes that a key's replicas store."""
        return {
            vote
            for node in self._cluster.owners(key)
            if (held := self.stores.held.get((node, Family.RECORDS, key))) is not None
            for vote in held.record.votes
        }

    def fail(self, name: str, key: StorageKey | None, message: str) -> NoReturn:
        """Report a broken invariant with the seed and the key's event log."""
        text = f"seed {self._cluster.seed}: {message}"
        if key is not None:
            story = self._cluster.stories.describe(key, self._cluster.owners(key))
            text = f"{text}\nstory of {brief_key(key)}:\n{story}"
        raise Broken(name, text)

    def _note(self, key: StorageKey, what: str, *facts: object) -> None:
        self._cluster.stories.note(key, self._cluster.now_us, what, facts)

    # ---- storage entries -----------------------------------------------------------------------

    def _on_record(
        self, node: NodeNumber, key: StorageKey, data: bytes | None, engine: Engine
    ) -> None:
        self.stores.note_key(key, self._cluster.holders(key, node))
        old = self.stores.before(node, Family.RECORDS, key, engine)
        if old is None:
            if isinstance(engine.multi_get(Family.RECORDS, (key,))[0], ReadFailure):
                claim = f"node {node} writes over what it could not read"
                self._cluster.fail(key, claim, name="1-error-is-not-absence")
            self._note_loss(key)
        if data is None:
            self.stores.keep(node, Family.RECORDS, key, None)
            if old is None or old.versions:
                self._cluster.trace("remove", node, Removed(key))
            self.steps.on_removed(node, key, old)
            return
        record = self.stores.record(key, data)
        self.stores.keep(node, Family.RECORDS, key, Held(data, record))
        self._cluster.trace("store", node, Stored(key, record))
        self.steps.on_record(node, key, old, record)
        self._when_durable(
            node, key, engine, lambda: self.stores.note_durable(node, key, record.context)
        )

    def _on_hint(self, node: NodeNumber, name: bytes, data: bytes | None, engine: Engine) -> None:
        old = self.stores.before(node, Family.HINTS, name, engine)
        if data is None:
            (was,) = engine.multi_get(Family.HINTS, [name])
            self.stores.keep(node, Family.HINTS, name, None)
            if old is not None and isinstance(was, bytes):
                owner, key, _, w = hint_of(name, was)
                self._cluster.trace("unhint", node, owner, Removed(key))
                self.steps.on_hint_removed(node, owner, key, old, w)
            return
        owner, key, record, _ = hint_of(name, data)
        self.stores.note_key(key, self._cluster.holders(key, node))
        self.stores.keep(node, Family.HINTS, name, Held(data, record))
        self._cluster.trace("hint", node, owner, Stored(key, record))
        self.steps.on_hint(node, owner, key, old, record)
        self._when_durable(
            node, key, engine, lambda: self.stores.note_handed(owner, key, record.context)
        )

    def _on_logged(self, node: NodeNumber, name: bytes, data: bytes, engine: Engine) -> None:
        place = key, _ = loser_of(name, data)
        logs = self.stores.logged.setdefault(place, {})
        self._when_durable(node, key, engine, lambda: logs.update({node: None}))

    def _when_durable(
        self, node: NodeNumber, key: StorageKey, engine: Engine, act: Callable[[], None]
    ) -> None:
        if self._cluster.keyspace_of(key).durability is Durability.PERIODIC:
            act()  # periodic durability does not wait for the sync
        else:
            self.stores.when_durable(node, engine.written + 1, act)


def cores(cluster: Cluster, key: StorageKey) -> dict[NodeNumber, bytes]:
    """Return each replica's record metadata for a key, without votes and values."""
    found = {}
    for node in cluster.owners(key):
        (data,) = cluster.hosts[node].engine.multi_get(Family.RECORDS, [key])
        found[node] = metadata_of(data) if isinstance(data, bytes) else b""
    return found
