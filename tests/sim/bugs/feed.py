"""Mutants of the change feed. Each leaves out one of its rules."""

from contextlib import nullcontext
from unittest.mock import patch

from kvnode.core.base.batch import WriteBatch
from kvnode.core.jobs.journal import handoff
from kvnode.core.jobs.journal.backfill import TimerBackfill
from kvnode.core.jobs.journal.expiry import ExpiryScan
from kvnode.core.jobs.journal.handoff import JournalHandoff
from kvnode.core.jobs.journal.look_ahead import LookAhead
from kvnode.core.jobs.journal.subscriptions import is_in_shard
from kvnode.core.messages.events import WriteKind
from kvnode.core.replica.journal import Journal
from kvnode.core.replica.journal_origin import JournalOrigin
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.feed import expiries, gaps, key_reads, page, snapshot
from kvnode.core.requests.feed.cursor import Place
from kvnode.core.requests.feed.snapshot import SnapshotPage
from kvnode.core.requests.quorum import routes
from kvnode.core.requests.quorum.strict_read import StrictRead, source_quorums
from kvnode.core.ring.quorums import Quorum
from kvnode.core.versions.record import decode
from kvnode.lifecycle import startup
from tests.sim.bugs.planted import everywhere, mutant


def _nothing(*_):
    return None


def _without_entries(owner, name, when=lambda *_: True):
    """Return a patch with which a method journals nothing if `when` holds for its arguments."""
    original = getattr(owner, name)

    def silent(*args, **more):
        with patch.object(Journal, "add", _nothing) if when(*args) else nullcontext():
            return original(*args, **more)

    return [(owner, name, silent)]


def _always_zero(name):
    return [(Journal, name, property(lambda _: 0, _nothing))]


# ---- the journal ---------------------------------------------------------------------------------


@mutant("only coordinators journal", breaks="15-caught-up")
def _every_replica():
    """A replica journals only the writes that it has coordinated."""

    def is_foreign(replica, key, data):
        own = replica.last_own(replica.trees.partition_of(key)).actor
        return data and all(one.dot.actor != own for one in decode(key, data).versions)

    return _without_entries(RecordStore, "commit", is_foreign)


@mutant("repairs not journaled", breaks="15-equals-store")
def _repairs():
    """A replica does not journal hints and repairs."""
    kinds = (WriteKind.REPAIR, WriteKind.HANDOFF)
    return _without_entries(Replica, "on_write", lambda _, write, *__: write.kind in kinds)


@mutant("unchanged records not journaled", breaks="15-caught-up")
def _every_ack():
    """A replica acknowledges a write that it already has without an entry."""
    return [
        *_without_entries(RecordStore, "journal_unchanged"),
        *_without_entries(RecordStore, "commit", lambda store, key, new: store.held(key) == new),
    ]


@mutant("unsynced entries served", breaks="15-expires-for-cause")
def _unsynced():
    """A member reveals positions that a power failure lets it use again."""
    return _always_zero("written_turn")


@mutant("new store id not kept", breaks="15-expires-for-cause")
def _store_id_is_kept():
    """A node that has once lost its store takes another store id at every start."""
    known_agreement = startup._known_agreement

    def broken(engine, topology, number, incarnation):
        proposer = known_agreement(engine, topology, number, incarnation)
        if proposer.voter.store_id:
            proposer.reset(incarnation, batch := WriteBatch())
            engine.write(batch)
        return proposer

    return [(startup, "_known_agreement", broken)]


@mutant("copies journaled", breaks="15-few-repeats")
def _silent_copies():
    """A replica journals the records that are streamed to it."""

    def as_a_write(journal, key, new):
        journal.on_stored(key, b"", new, 0, is_open=False)

    return [(Journal, "on_copied", as_a_write)]


@mutant("fingerprints forgotten", breaks="15-few-repeats")
def _recent():
    """Each replica's entry of a write causes an event."""
    return everywhere(page.is_repeat, _nothing)


@mutant("superseded entries returned", breaks="15-few-repeats")
def _look_ahead():
    """A member returns every entry of a key."""
    return [(LookAhead, "is_superseded", _nothing)]


@mutant("last entry skipped", breaks="15-caught-up")
def _last_entry():
    """A member also leaves out the entry that supersedes the others."""
    is_superseded = LookAhead.is_superseded

    def or_is_last(ahead, entry, end):
        return is_superseded(ahead, entry._replace(position=entry.position - 1), end)

    return [(LookAhead, "is_superseded", or_is_last)]


@mutant("snapshot leaves the journals unread", breaks="15-outlasts-retention")
def _journals_in_snapshot():
    """A snapshot delivers no changes until its scan has ended."""
    return everywhere(snapshot.are_journals_due, _nothing)


@mutant("shard ignored", breaks="15-as-requested")
def _shards():
    """A member returns the entries of all partitions."""
    return everywhere(is_in_shard, lambda *_: True)


# ---- expiry --------------------------------------------------------------------------------------


@mutant("no expiry scan", breaks="15-equals-store")
def _expiry_scan():
    """A value expires without an entry."""
    return _without_entries(ExpiryScan, "_fire")


@mutant("replaced expiries not journaled", breaks="15-exact-expiries")
def _replaced_expiries():
    """Only the expiry scan finds that a value has expired."""
    on_stored = Journal.on_stored

    def without_clock(journal, key, old, new, _wall_ms, *, is_open):
        on_stored(journal, key, old, new, 0, is_open=is_open)

    return [(Journal, "on_stored", without_clock)]


@mutant("one replica confirms an expiry", breaks="15-exact-expiries")
def _expiry_quorum():
    """A stale replica's report of an expiry is believed."""
    return everywhere(expiries.is_quorum, lambda *_: True)


@mutant("expiry by the local clock", breaks="15-equals-store")
def _cursor_time():
    """A page evaluates expiry at its coordinator's time."""
    return everywhere(page.expiry_time, lambda _cursor, _responses, wall_ms: wall_ms)


@mutant("removals not journaled", breaks="15-equals-store")
def _removals():
    """A value is reaped without an entry, although the expiry scan has not passed it."""
    return _without_entries(Journal, "on_removed")


@mutant("expired copies not journaled", breaks="15-equals-store")
def _due_copies():
    """A value that is streamed behind the expiry scan gets no entry."""
    return _without_entries(Journal, "on_copied")


@mutant("no timers for older values", breaks="15-equals-store")
def _backfill():
    """A value that is older than the feed expires without an entry."""
    return [(TimerBackfill, "_next_keyspace", _nothing)]


# ---- reading a key -------------------------------------------------------------------------------


def _with_quorums(choose):
    find = routes.strict_quorums
    return [(routes, "strict_quorums", lambda *arguments: tuple(choose(find(*arguments))))]


@mutant("feed reads one replica", breaks="15-never-back")
def _quorum():
    """The feed reads a key only where it has found the entry."""
    return _with_quorums(lambda quorums: [Quorum(each.nodes, 1) for each in quorums])


@mutant("feed ignores the pending replicas", breaks="15-never-back")
def _both_lists():
    """The feed reads and repairs only one preference list of a moving partition."""
    return _with_quorums(lambda quorums: quorums[:1])


@mutant("entry's replica not read", breaks="15-caught-up")
def _ask_source():
    """The feed consumes an entry after reading any quorum."""
    return everywhere(source_quorums, lambda *_: [])


def _without_repair(when):
    repair = StrictRead._repair

    def skipping(op, now, fx):
        return op._finish(fx) if when(op.get) else repair(op, now, fx)

    return [(StrictRead, "_repair", skipping)]


@mutant("feed does not repair", breaks="15-equals-store")
def _write_back():
    """The feed delivers a state that only one replica has."""
    return _without_repair(lambda _: True)


@mutant("snapshot does not repair", breaks="15-equals-store")
def _strict_snapshot():
    """A snapshot shows a state that only one replica has."""
    return _without_repair(lambda get: not get.sources)


@mutant("journal ends noted after the snapshot", breaks="15-caught-up")
def _ends_first():
    """A cursor begins at the ends that the journals have after its snapshot."""
    finish, with_losses = SnapshotPage.finish, gaps.with_losses

    def without_places(snapshot_page, states):
        changes, cursor = finish(snapshot_page, states)
        return changes, cursor._replace(places={})

    def from_the_ends(cursor, responses):
        ends = {member: Place(each.journal_id, each.end) for member, each in responses.items()}
        return with_losses(cursor._replace(places=cursor.places or ends), responses)

    return [(SnapshotPage, "finish", without_places), (gaps, "with_losses", from_the_ends)]


@mutant("proposals delivered", breaks="15-only-decided")
def _undecided():
    """The feed delivers a conditional write without confirming it."""
    return everywhere(key_reads.shows_proposal, _nothing)


@mutant("delete hides its siblings", breaks="15-equals-store")
def _deleted_siblings():
    """A key that a get finds absent causes no event, even if it has siblings with values."""
    changes = page.JournalPage._changes

    def without_them(journal_page, delivered):
        found = changes(journal_page, delivered)
        return [each for each in found if each.state.value is not None or not each.state.detail]

    return [(page.JournalPage, "_changes", without_them)]


@mutant("unread fingerprints remembered", breaks="15-equals-store")
def _recent_from_read():
    """A cursor remembers the fingerprints of its entries, whichever states were read."""

    def of_entries(journal_page, delivered):
        return [each for key in delivered for each in journal_page.sources[key].values() if each]

    return [(page.JournalPage, "fingerprints", of_entries)]


# ---- lost journals -------------------------------------------------------------------------------


@mutant("journal keeps its id", breaks="15-caught-up")
def _journal_ids():
    """The journal of a wiped store passes for the old one."""
    return _always_zero("id")


@mutant("new journal counts as lost", breaks="15-expires-for-cause")
def _first_journal():
    """The journal of a node that first starts after it was added takes the store's new id."""
    return [(JournalOrigin, "on_first", _nothing)]


@mutant("no gap allowed", breaks="15-expires-for-cause")
def _allow_gap():
    """The loss of one journal expires a cursor."""
    return everywhere(gaps.allowed_gaps, lambda *_: 0)


@mutant("gaps not counted", breaks="15-caught-up")
def _count_gaps():
    """A cursor survives the loss of any number of journals."""
    return everywhere(gaps.may_miss_writes, _nothing)


@mutant("gaps closed early", breaks="15-caught-up")
def _close_late():
    """A cursor forgets a gap while another member does not respond."""
    return everywhere(gaps.may_close_gaps, lambda _, *, is_at_end: is_at_end)


@mutant("passing members overlooked", breaks="15-caught-up")
def _unseen_members():
    """A cursor ignores the members that have joined and left since its last page."""
    joined = gaps.joined_since
    return everywhere(joined, lambda cursor, now: filter(now.by_number, joined(cursor, now)))


@mutant("every departure is a gap", breaks="15-expires-for-cause")
def _final_position():
    """A member's departure is a gap even for a cursor that has read its whole journal."""
    return everywhere(gaps.has_read_to_departure, _nothing)


@mutant("copies of journals ignored", breaks="15-expires-for-cause")
def _read_copies():
    """A cursor gives up the journal of a former member although other members have copies."""
    return everywhere(gaps.may_have_copy, _nothing)


@mutant("copies of journals are empty", breaks="15-caught-up")
def _store_copies():
    """An heir confirms a departing member's journal without storing its entries."""
    store = JournalHandoff._store
    return [(JournalHandoff, "_store", lambda it, copy: store(it, copy._replace(blocks=())))]


@mutant("copies of any number of blocks", breaks="9-turns-are-bounded")
def _bound_blocks():
    """A departing member sends all small blocks of its journal in one request."""
    return [(handoff, "_copy_limits", lambda: (512, handoff.DECODED_BYTES))]


@mutant("copies of any number of bytes", breaks="9-turns-are-bounded")
def _bound_bytes():
    """A departing member sends large blocks of its journal in one request, whatever their size."""
    return [(handoff, "_copy_limits", lambda: (handoff.READ_BLOCKS, 1 << 40))]
