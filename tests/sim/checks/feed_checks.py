"""Invariants of the change feed, checked for each consumer.

- 15-equals-store: in a healed cluster, a consumer catches up and its view equals the store.
- 15-never-back: no event is older than an earlier event of its key, and no expired value returns.
- 15-caught-up: such a page follows an event for every write that was acknowledged before its call.
- 15-only-decided: an event shows a conditional write only once that has been chosen.
- 15-expires-for-cause: a cursor expires only if more journals are lost to it than it can spare.
- 15-as-requested: a page has only keys of the consumer's prefix and shard, each of them once.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial, reduce

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, decode_key, is_member, is_part, keyspace_of
from kvnode.core.messages.events import Failure, NodeNumber
from kvnode.core.messages.feed import ChangeKind, ChangesRequest, ChangesResult, KeyChange
from kvnode.core.messages.journal import JournalSource
from kvnode.core.requests.feed.cursor import Cursor, Place, decode_cursor
from kvnode.core.requests.feed.expiries import ExpiryTally
from kvnode.core.ring.topology import Resolve
from kvnode.core.typed_keys import type_in
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Context, covers, covers_all, join
from kvnode.core.versions.merge import sync
from kvnode.core.versions.resolve import decide
from kvnode.core.versions.types.table import visible
from tests.sim.checks.excuses import ALL, Excuse, Finding, Granted
from tests.sim.checks.history import OK, Level, Read, Write
from tests.sim.checks.invariants import states_of
from tests.sim.checks.story import brief_context, brief_value, brief_values
from tests.sim.checks.typed_history import TypedHistory
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import has_own_rules, header_of, is_conditional, is_mixed

FINAL_US = 40_000_000
"""The time within which a consumer must equal a store whose replicas are equal. It begins again
while the consumer reads older journal entries, which on a slow link can take a page each.
"""
_STEP_US = 200_000
_ALWAYS_WRITING = ("HSET", "HINCRBY", "LPUSH", "RPUSH", "SET", "INCR")
"""The Redis commands that change a record whenever they succeed."""


class FeedView:
    """The state that one consumer has built from its pages, and the checks of those pages."""

    def __init__(
        self, world: Cluster, name: str, request: ChangesRequest, typed: Mapping[str, TypedHistory]
    ) -> None:
        self.request = request
        """The consumer's next request, with its saved cursor."""
        self.level = Level("", request.region)
        self.caught_up_us = -1
        """When the latest call began that has caught up."""
        self.last_failure: Failure | None = None
        self._world, self._name, self._typed = world, name, typed
        self._earlier: dict[StorageKey, KeyChange] = {}
        """The event that no later one of its key may fall behind."""
        self.expiries: list[tuple[StorageKey, int]] = []
        """The expiries that a node would have announced, with their times."""
        self._tally = ExpiryTally()
        self.start_again()

    def start_again(self) -> None:
        """Discard the cursor and the view."""
        self.request = self.request._replace(cursor=b"")
        self.latest: dict[StorageKey, KeyChange] = {}
        self._delivered_us: dict[StorageKey, int] = {}
        self._seen: dict[StorageKey, Context] = {}
        self._lost: set[NodeNumber] = set()
        self._skips: list[tuple[int, int]] = []
        """The times of the call that created the cursor, and of those that met a lost journal."""
        self._checked: set[object] = set()
        self.caught_up_us = -1

    def on_page(self, page: ChangesResult, began_us: int, *, is_saved: bool) -> None:
        """Check and apply a page. Unless it `is_saved`, the next call repeats the old cursor."""
        world, keys = self._world, [change.key for change in page.changes]
        if not all(map(self._follows, keys)) or len({*keys}) < len(keys):
            world.watch.fail("15-as-requested", None, f"{self.request} returns {keys}")
        lost = self._lost_journals() if self.request.cursor else set()
        if not self.request.cursor:
            self._skips.clear()
        if lost or not self.request.cursor:
            self._skips.append((began_us, world.now_us))
        for change in page.changes:
            self._on_change(change, is_saved=is_saved)
        if self.request.reports_expiries:
            self.expiries += self._tally.add(page, world.topology, None)
        if page.caught_up:
            self.caught_up_us = began_us
            self._check_caught_up()
        if is_saved:
            self._lost = (self._lost | lost) & decode_cursor(page.cursor).gaps.keys()
            self.request = self.request._replace(cursor=page.cursor)

    def _follows(self, key: StorageKey) -> bool:
        shard, shards = self.request.shard
        return (
            keyspace_of(key) == self.request.keyspace.stored
            and decode_key(key)[1].startswith(self.request.prefix)
            and self._world.partition_of(key) % shards == shard
            and not (is_member(key) or is_part(key))
        )

    # ---- single events ---------------------------------------------------------------------

    def _on_change(self, change: KeyChange, *, is_saved: bool) -> None:
        world, key = self._world, change.key
        world.stories.note(key, world.now_us, "event", (self._name, self._describe(change)))
        steps = world.watch.conditional.steps
        is_proposed = is_conditional(key) and not is_mixed(key) and change.kind is ChangeKind.PUT
        if is_proposed and not steps.is_chosen(key, change.state.timestamp):
            steps.report("15-only-decided", key, f"{self._describe(change)} has not been chosen")
        if key in self._earlier:
            world.watch.require(key, partial(self._find_step_back, self._earlier[key], change))
        if is_saved:
            self._earlier[key] = change
        self.latest[key], self._delivered_us[key] = change, world.now_us
        self._seen[key] = join(self._seen.get(key, NOTHING_SEEN), self._context(change))

    def _find_step_back(self, old: KeyChange, new: KeyChange, granted: Granted) -> Finding | None:
        key, was, now = new.key, old.state, new.state
        is_back = False
        if not has_own_rules(key):
            known = join(self._context(new), self._reaped(key))
            is_back = not covers_all(known, self._context(old))
        elif is_conditional(key) and not is_mixed(key):
            is_back = now.value is not None and now.timestamp < was.timestamp
        # The time of expiry is in the cursor, so a new cursor may use an earlier one.
        if old.kind is ChangeKind.EXPIRED and now.value is not None and self.latest.get(key) is old:
            is_back |= (was.timestamp, was.expires_ms) == (now.timestamp, now.expires_ms)
        if not is_back or self._may_have_lost(key, 0, granted):
            return None
        text = f"{self._name} gets {self._describe(new)} after {self._describe(old)}"
        return Finding("15-never-back", text)

    def _may_have_lost(self, key: StorageKey, since_us: int, granted: Granted) -> bool:
        """Return whether an excuse allows that the store itself has lost a state of a key."""
        watch = self._world.watch
        is_rolled_back = watch.conditional.steps.may_go_back(key, granted)
        return is_rolled_back or watch.may_be_lost_since(key, since_us, granted)

    def _context(self, change: KeyChange) -> Context:
        data = (change.state.detail and change.state.detail.merged) or change.state.context
        return self._world.watch.stores.context(change.key, data)

    def _reaped(self, key: StorageKey) -> Context:
        return self._world.watch.steps.reaped.get(key, NOTHING_SEEN)

    def _describe(self, change: KeyChange | None) -> str:
        if change is None:
            return "no event"
        value, context = brief_value(change.state.value), brief_context(self._context(change))
        return f"{change.kind.name} {value} {context}"

    # ---- caught up -------------------------------------------------------------------------

    def _check_caught_up(self) -> None:
        watch = self._world.watch
        for write, began_us, ended_us in watch.acknowledgements:
            if self._is_due(write.key, began_us, ended_us):
                watch.require(write.key, partial(self._find_missed_write, write, began_us))
        for key, began_us, ended_us, version in self._other_writes():
            if self._is_due(key, began_us, ended_us) and began_us > self._skips[0][1]:
                watch.require(key, partial(self._find_missed_event, key, began_us, version))

    def _other_writes(self) -> Iterator[tuple[StorageKey, int, int, int]]:
        """Yield the key, the times and any version of each conditional write and Redis write."""
        for key, calls in self._world.watch.conditional.calls.items():
            for call in calls:
                if call.is_write and call.outcome == OK:
                    version = 0 if is_mixed(key) else call.result.version
                    yield key, call.began_us, call.ended_us, version
        for history in self._typed.values():
            for command in history.named(*_ALWAYS_WRITING):
                if command.outcome == OK:
                    yield history.name, command.began_us, command.ended_us, 0

    def _is_due(self, key: StorageKey, began_us: int, ended_us: int) -> bool:
        """Return whether the latest page is the first whose `caught_up` speaks for a write."""
        if ended_us >= self.caught_up_us or (key, began_us, ended_us) in self._checked:
            return False
        self._checked.add((key, began_us, ended_us))
        was_in_flight = any(began_us <= end and start <= ended_us for start, end in self._skips)
        is_wanted = self.request.snapshot or began_us > self._skips[0][1]
        return is_wanted and not was_in_flight and self._follows(key)

    def _find_missed_write(self, write: Write, began_us: int, granted: Granted) -> Finding | None:
        watch, key = self._world.watch, write.key
        created_us = self._skips[0][0]
        if began_us < created_us and key not in self.latest:
            # The snapshot has left the key out, so a get must have been able to find it absent.
            read = Read(key, created_us, context=Context(watch.of(key).before(created_us)[1].tops))
            read.level = self.level
            if watch.answers.find_anomaly(read, granted) is None:
                return None
        dots = [*watch.dots_of(write), *watch.dots_ahead_of(write)]
        known = self._seen.get(key, NOTHING_SEEN)
        has_event = self._delivered_us.get(key, -1) >= write.began_us
        if has_event or write.began_us <= self._skips[0][1]:
            known = join(known, self._reaped(key))
        if (
            (any(covers(known, dot) for dot in dots) if dots else has_event)
            or not watch.levels.sees(key, self.level, write.level)
            or (Excuse.SLOPPY_STALE_READ in granted and write.used_fallback)
            or (Excuse.SMALL_QUORUMS in granted and write.is_weak)
            or watch.may_be_lost(write, granted)
        ):
            return None
        return self._missed(key, f"the write of {brief_value(write.value)}")

    def _find_missed_event(
        self, key: StorageKey, began_us: int, version: int, granted: Granted
    ) -> Finding | None:
        if self._delivered_us.get(key, -1) >= began_us:
            state = self.latest[key].state
            if state.value is None or state.timestamp >= version:
                return None
        if self._world.watch.levels.has_local_calls(key):
            return None
        is_hinted = key in map(header_of, self._world.watch.hinted)
        if Excuse.SLOPPY_STALE_READ in granted and is_hinted:
            return None
        if self._may_have_lost(key, began_us, granted):
            return None
        return self._missed(key, f"the write that began at {began_us} us")

    def _missed(self, key: StorageKey, write: str) -> Finding:
        text = f"{self._name} has caught up as of {self.caught_up_us} us without {write}"
        return Finding("15-caught-up", f"{text}: it has {self._describe(self.latest.get(key))}")

    # ---- expired cursors -------------------------------------------------------------------

    def on_expired(self, failure: Failure) -> None:
        """Check that the cursor had to expire, and start again."""
        world, cursor = self._world, decode_cursor(self.request.cursor)
        settings = {
            numbers
            for epoch, topology in {world.born.epoch: world.born, **world.epochs}.items()
            if epoch >= cursor.complete_epoch
            for keyspace in [topology.keyspace(self.request.keyspace.name)]
            for numbers in filter(None, (keyspace.numbers, keyspace.other))
        }
        spare = 1 if len(settings) == 1 and min(settings).w > 1 else 0
        joined = [each.name for each in world.topology.regions if each.state == "joined"]
        is_unbound = cursor.region and (
            cursor.region not in joined or any(each.consistency != "local" for each in settings)
        )
        if len(lost := self._lost | self._lost_journals()) <= spare and not is_unbound:
            text = f"{self._name} lacks only the journals of {sorted(lost)}, but {failure.message}"
            world.watch.fail("15-expires-for-cause", None, text)
        self.start_again()

    def _lost_journals(self) -> set[NodeNumber]:
        """Return the members whose journals do not continue at the saved cursor."""
        cursor = decode_cursor(self.request.cursor)
        joined = range(cursor.next_number, self._world.topology.next_number)
        members = {*cursor.places, *cursor.gaps, *joined}
        return {member for member in members if self._is_lost(member, cursor)}

    def _is_lost(self, member: NodeNumber, cursor: Cursor) -> bool:
        world = self._world
        place = Place(0, 0) if member >= cursor.next_number else cursor.places.get(member)
        if place is None or any(ghost.number == member for ghost in world.ghosts):
            return True
        journal = world.hosts[member].journal
        has_left = member not in world.hosts
        if has_left and member in world.watch.gone:
            return True
        if has_left and place.position < journal.end:
            return not self._has_copy(member, place)
        kept = journal.keyspaces.get(self.request.keyspace.stored.encode())
        if kept is not None and place.position < kept.trimmed:
            return True
        is_other = journal.id != place.journal_id or journal.end < place.position
        return is_other and world.hosts[member].losses.has_lost_journal(place.journal_id)

    def _has_copy(self, member: NodeNumber, place: Place) -> bool:
        """Return whether a member has the rest of a former member's journal."""
        world, keyspace = self._world, self.request.keyspace.stored.encode()
        journal = world.hosts[member].journal
        source = JournalSource(member, place.journal_id, keyspace)
        copies = filter(None, (host.journal.copy_of(source) for host in world.hosts.values()))
        return journal.id == place.journal_id and any(
            copy.trimmed <= place.position and copy.last >= journal.end for copy in copies
        )

    # ---- the healed cluster ----------------------------------------------------------------

    def check_final(self, equal_us: int) -> None:
        """Run until the view equals the store, whose replicas have been equal since `equal_us`."""
        world, end_us = self._world, self._world.now_us + FINAL_US
        ends = {node: host.journal.end for node, host in world.hosts.items()}
        least = self._unread(ends)
        while world.now_us < end_us and (
            self.caught_up_us < equal_us
            or any(self._find_difference(key, ALL) for key in self._known_keys())
        ):
            world.run(_STEP_US)
            if (unread := self._unread(ends)) < least:
                least, end_us = unread, world.now_us + FINAL_US
        if self.caught_up_us < equal_us:
            text = f"{self._name} does not catch up; its last failure is {self.last_failure}"
            world.watch.fail("15-equals-store", None, text)
        for key in self._known_keys():
            world.watch.require(key, partial(self._find_difference, key))

    def _unread(self, ends: Mapping[NodeNumber, int]) -> int:
        """Return the number of journal entries between the saved cursor and these positions."""
        places = decode_cursor(self.request.cursor).places if self.request.cursor else {}
        read = {node: place.position for node, place in places.items()}
        return sum(max(0, end - read.get(node, 0)) for node, end in ends.items())

    def _known_keys(self) -> list[StorageKey]:
        """Return the keys whose state the consumer must know."""
        keys = {*self.latest, *self._written_keys()}
        for host in self._world.hosts.values() if self.request.snapshot else ():
            keys.update(host.engine.spaces.families[Family.RECORDS])
        return sorted(filter(self._follows, keys))

    def _written_keys(self) -> set[StorageKey]:
        """Return the keys of the acknowledged writes that began after the cursor was created."""
        writes = (write for write, _, _ in self._world.watch.acknowledgements)
        return {write.key for write in writes if write.began_us > self._skips[0][1]}

    def _find_difference(self, key: StorageKey, granted: Granted) -> Finding | None:
        world, change = self._world, self.latest.get(key)
        record = reduce(sync, (state for _, state in states_of(world, key)), EMPTY)
        resolve = self.request.keyspace.resolve
        shown = {change and change.state.value}
        if change and change.state.detail and resolve is Resolve.SIBLINGS:
            shown = {one.value for one in change.state.detail.siblings if not one.is_tombstone}
        ahead_ms = world.watch.ahead_ms if Excuse.EXPIRY_CLOCK_SKEW in granted else 0
        expiries = [one.expires_ms for one in (*record.versions, *visible(record, world.wall_ms))]
        early = [at_ms for at_ms in expiries if 0 < at_ms - world.wall_ms <= ahead_ms]
        # A snapshot leaves out a key that a get finds absent, even if it has older siblings. A
        # write that began after the cursor was created needs an event in any case.
        is_left_out = change is None and self.request.snapshot and key not in self._written_keys()
        for now_ms in (*early, world.wall_ms):
            versions = visible(record, now_ms)
            if versions and (resolve is not Resolve.SIBLINGS or is_left_out):
                how = {"owners": world.owners(key), "unanswered": 0, "resolve": resolve}
                versions = [decide(record, now_ms=now_ms, **how).winner]
            stored = {one.value for one in versions if not one.is_absence(now_ms)}
            if change and change.kind is ChangeKind.CHANGED:
                if all(type_in(value) is change.key_type for value in stored):
                    return None
            elif stored == shown - {None}:
                return None
        if self._may_have_lost(key, 0, granted):
            return None
        text = f"{self._name} has {self._describe(change)}"
        return Finding("15-equals-store", f"{text}, and the store {brief_values(sorted(stored))}")
