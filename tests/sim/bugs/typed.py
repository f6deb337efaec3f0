"""Mutants of the data types: each leaves out one rule that their guarantees depend on.

Most of them need a particular order of events, so tests/sim/bugs/histories/typed.py has a
scripted history for each. `python -m tests.sim.mutants --typed` searches with random plans instead.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

from kvnode.core.jobs.reaping import cleanup, reaper
from kvnode.core.keys import is_member
from kvnode.core.messages.events import Failure
from kvnode.core.versions.types.counter import CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.writes import put
from kvnode.core.writes.increment import Increment
from kvnode.redis.commands import hashes
from kvnode.redis.execution import dispatch
from kvnode.redis.execution.table import Order
from kvnode.redis.isolation import watching
from kvnode.redis.typed import sweeps
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.lists import claims, passes, storing
from kvnode.redis.typed.zsets import repairs, writes
from kvnode.runtime.clients.validation import Validator
from kvproto.formats.conditional import Verdict
from tests.sim.bugs.planted import everywhere, mutant


@mutant("unswept", breaks="14-deleted-stays-deleted")
def _reaps_without_a_sweep():
    """The header of a deleted key is reaped although its members are still stored."""
    return [(Header, "sweep_due", lambda self: None)]


@mutant("creation clears", breaks="14-member-stays")
def _creation_raises_the_watermark():
    """Creating a key removes the members that are older than the creation."""
    create = Header.create

    def clearing(self, key_type, stamp, *rest):
        return create(self, key_type, stamp, *rest)._replace(cleared=stamp - 1)

    return [(Header, "create", clearing)]


@mutant("late renewal", breaks="14-member-stays")
def _ignores_an_expiry_during_its_renewal():
    """A write keeps its timestamp although its key has expired while the write was renewing it."""
    return [(TypedKey, "_outlast_expiry", lambda *_: iter(()))]


@mutant("last header wins", breaks="14-deleted-stays-deleted")
def _later_header_replaces_the_watermark():
    """A creation cancels an earlier delete that it has not seen."""
    full_header = CounterState.full_header

    def latest(self):
        merged = full_header(self)
        return self.header if self.header and merged.created > merged.cleared else merged

    return [(CounterState, "full_header", latest)]


@mutant("count keeps its first timestamp", breaks="14-member-stays")
def _increment_keeps_the_fields_timestamp():
    """A delete removes a field with all its increments if the first of them is older."""
    return [(Increment, "_added_at", lambda *_: 0)]


@mutant("count is not restarted", breaks="14-deleted-stays-deleted")
def _increment_continues_a_deleted_count():
    """An increment that has seen its hash's deletion adds to the field's old count."""
    return [(hashes, "restart_field", lambda *_: iter(()))]


@mutant("restart cancels later increments", breaks="14-member-stays")
def _restart_resets_whatever_it_finds():
    """The restart of a deleted hash's field also resets the increments that its command missed."""
    return [(put, "changed_at", lambda *_: 0)]


@mutant("late write", breaks="14-deleted-stays-deleted")
def _accepts_late_members():
    """A member is written however long ago its command began."""
    return [(Validator, "require_timely", lambda *_: None)]


@mutant("sweep without grace", breaks="14-deleted-stays-deleted")
def _no_grace_period():
    """A key counts as swept while a member that is older than its delete is still in flight."""
    return everywhere(cleanup.grace_ms, lambda limits: 0)


@mutant("sweep despite hints", breaks="14-deleted-stays-deleted")
def _ignores_hints():
    """A key is swept while a fallback node holds a hint for a member."""
    return [(cleanup.RecordCleanup, "_are_hints_delivered", lambda *_: True)]


@mutant("sweep of two replicas", breaks="14-deleted-stays-deleted")
def _reads_two_replicas():
    """A sweep reads only two replicas."""
    return [(sweeps, "_replicas", lambda session, key: 2)]


@mutant("sweep stamps now", breaks="14-member-stays")
def _stamps_tombstones_by_the_clock():
    """A sweep's tombstones get the current time instead of the watermark."""
    tombstone = sweeps._tombstone
    return [(sweeps, "_tombstone", lambda *args: tombstone(*args)._replace(timestamp=None))]


@mutant("emptying clears", breaks="14-member-stays")
def _retiring_raises_the_watermark():
    """Removing the last member that a node can see deletes the key."""
    retire = Header.retire

    def clearing(self, stamp, now_ms):
        return retire(self, stamp, now_ms)._replace(cleared=stamp)

    return [(Header, "retire", clearing)]


@mutant("never restored", breaks="14-members-exist")
def _never_restores_a_header():
    """A member that has outlived its key's delete stays without a header."""
    return [(sweeps, "_first_member", lambda *_: None)]


@mutant("never checked", breaks="14-nothing-remains")
def _never_checks_a_key():
    """Nothing looks at a key whose members have all been removed."""
    return [(cleanup.RecordCleanup, "check_typed_key", lambda *_: None)]


@mutant("header reaped despite hints", breaks="14-members-exist")
def _reaps_despite_hints():
    """A header's tombstone is reaped while a fallback node holds a hint for the key."""
    return everywhere(reaper.may_reap_convergent, lambda *_: True)


@mutant("unchecked after reaping", breaks="14-members-exist")
def _does_not_check_after_reaping():
    """Nothing looks for members of a key whose header has been reaped."""
    return [(reaper, "needs_check", lambda key, record: is_member(key))]


@mutant("hidden by a plain delete", breaks="14-deleted-stays-deleted")
def _keeps_members_under_a_plain_delete():
    """A check leaves the members that a put or delete of a key without a header has hidden."""
    return [(sweeps, "_has_no_sweep", lambda header: False)]


# ---- sorted sets -------------------------------------------------------------------------------


@mutant("member before index", breaks="14-index-agrees")
def _writes_the_member_first():
    """A conditional write stores a member before its index entry."""
    write = writes._write

    def only_afterwards(key, changes, stamp):
        is_early = stamp == key.stamp and [*changes.values()] == [b""]
        return write(key, {} if is_early else changes, stamp)

    return [(writes, "_write", only_afterwards)]


@mutant("reader deletes newer entry", breaks="14-index-agrees")
def _reader_deletes_any_stale_entry():
    """A reader deletes an index entry whose member is still on its way."""
    repair_later = repairs.repair_later

    def eager(key, stale):
        repair_later(key, [(entry, max(stamp, entry.timestamp + 1)) for entry, stamp in stale])

    return everywhere(repair_later, eager)


# ---- lists -------------------------------------------------------------------------------------


@mutant("plain pop", breaks="14-taken-once")
def _pops_by_a_plain_delete():
    """A pop deletes its item with a plain write, instead of claiming it."""

    def deleting(home, item, claim):
        (result,) = yield [home.key.writing(item.name, None, home.key.stamp)]
        if isinstance(result, Failure):
            return result
        return SimpleNamespace(verdict=Verdict.WON, version=result.timestamp)

    return [(claims, "claiming", deleting)]


@mutant("no pass", breaks="14-item-stays")
def _trusts_its_memory():
    """A home never passes over a whole list again, and so misses items that arrive late."""
    return [(passes, "is_pass_due", lambda *_: False)]


@mutant("move deletes first", breaks="14-item-stays")
def _releases_before_the_put():
    """LMOVE removes its claim before the destination has the item."""
    deliver = claims.deliver

    def late(home, taken):
        yield from claims.list_release(
            home.session, home.key.key, claims.release_arguments([taken])
        )
        yield from deliver(home, taken)

    return [(claims, "deliver", late)]


@mutant("late move under the watermark", breaks="14-item-stays")
def _late_move_keeps_its_timestamp():
    """An LMOVE that is completed much later keeps its timestamp, which no longer counts."""
    return [(storing, "may_keep_stamp", lambda *_: True)]


@mutant("push joins the batch", breaks="14-push-follows")
def _push_does_not_wait():
    """A push runs together with the earlier commands of its pipeline."""
    prepare = dispatch.prepare

    def concurrent(session, arguments):
        call = prepare(session, arguments)
        return replace(call, order=Order.WRITE) if arguments[0] == b"RPUSH" else call

    return everywhere(prepare, concurrent)


# ---- watched transactions ----------------------------------------------------------------------


@mutant("reads not repeated", breaks="14-runs-isolated")
def _does_not_repeat_the_reads():
    """EXEC does not repeat the reads that the client has made since WATCH."""

    def unchanged(session, watch):
        yield []
        return True

    return [(watching, "reads_are_unchanged", unchanged)]
