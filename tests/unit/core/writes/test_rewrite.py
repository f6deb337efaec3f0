"""A rewrite is a plain write of a member that keeps the member's receipts."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kvnode.core.requests.conditional.register import current_version, register_of
from kvnode.core.typed_keys import MEMBER_MARK, MemberKey
from kvnode.core.versions.duplicates import decode_replaced
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.merge import sync
from kvnode.core.versions.paxos_note import (
    PaxosNote,
    RewriteNote,
    encode_paxos_note,
    is_proposal,
    make_ballot,
)
from kvnode.core.versions.receipts import RECEIPT_MS, RECEIPTS_MAX, Receipt, encode_receipt
from kvnode.core.writes.operation import Site
from kvnode.core.writes.rewrite import Rewrite
from kvnode.redis.values.attempts import last_change, overwrite_during
from kvnode.runtime.clients.request_codec import decode_puts
from kvnode.runtime.clients.validation import storage_key
from kvnode.runtime.peers.codec import PeerCodec
from kvproto.formats.conditional import Action, Condition, Verdict
from kvproto.formats.reasons import Reason
from tests.support.core.conditional import attempt, call, complete, conditional_cluster
from tests.unit.core.builders import DEFAULT, NOW, WALL_MS, context, dot, put, stamp, version
from tests.unit.runtime.builders import validator
from tests.unit.runtime.peers.builders import codec, sent

MEMBER = storage_key(DEFAULT, MemberKey(MEMBER_MARK + b"m"), b"set")
SITE = Site(dot("c1"), WALL_MS, stamp(60_000), holds_all=True)
RECEIPT = encode_receipt(Receipt(b"r" * 16, stamp(1), Verdict.WON, stamp(1), 0))

puts_and_deletes = pytest.mark.parametrize("value", [b"new", None])


def read(cluster):
    return cluster.get(MEMBER, with_versions=True)


def rewrite(cluster, value, *, to=None):
    operation = Rewrite.of(value, read(cluster).detail.versions, cluster.wall_ms)
    write = cluster.write_request(operation, MEMBER)
    assert cluster.run(write, to=to).newer == 0
    return write


def conditional_put(cluster, like=None):
    return attempt(cluster, Action.PUT, Condition.NONE, b"old", key=MEMBER, like=like)


def probe(cluster, first):
    """Return the verdict on a write that must fail, under the id of an earlier attempt."""
    write = attempt(cluster, Action.DELETE, Condition.VERSION, version=1, key=MEMBER, like=first)
    return complete(cluster, write).verdict


def proposal(name, ms, round_=9):
    note = encode_paxos_note(PaxosNote(make_ballot(9, round_), stamp(-5), RECEIPT))
    return version(name, ms=ms, key=MEMBER, extension=note, is_explicit=True)


def write_of(value, versions):
    operation = Rewrite.of(value, versions, WALL_MS)
    return put("w")._replace(key=MEMBER, timestamp=stamp(10), operation=operation)


def applied(value, versions):
    write = write_of(value, versions)
    return write.operation.apply(write, EMPTY, SITE)


@puts_and_deletes
@pytest.mark.parametrize("count", [1, 2, RECEIPTS_MAX + 1])
def test_a_probe_learns_the_outcome_of_an_attempt_before_rewrites(value, count):
    cluster = conditional_cluster()
    unsent, won = conditional_put(cluster), conditional_put(cluster)
    complete(cluster, won)
    for _ in range(count):
        rewrite(cluster, value)
    assert not is_proposal(read(cluster).detail.versions[0].extension)
    assert (probe(cluster, won), probe(cluster, unsent)) == (Verdict.WON, Verdict.FAILED)
    assert read(cluster).value == value


def test_a_barred_attempt_stays_barred_after_a_rewrite():
    cluster = conditional_cluster()
    late = conditional_put(cluster)
    assert probe(cluster, late) is Verdict.FAILED
    rewrite(cluster, b"new")
    assert complete(cluster, late).verdict is Verdict.FAILED


def test_a_stale_coordinator_stores_the_receipts_that_the_caller_has_read():
    cluster = conditional_cluster()
    stale = cluster.replicas(MEMBER)[-1]
    cluster.disconnect(stale)
    complete(cluster, won := conditional_put(cluster))
    operation = Rewrite.of(b"new", read(cluster).detail.versions, cluster.wall_ms)
    cluster.connect(stale)
    assert not cluster[stale].record(MEMBER).versions
    cluster.run(cluster.write_request(operation, MEMBER), to=stale)
    assert probe(cluster, won) is Verdict.WON
    assert read(cluster).value == b"new"


def test_a_rewrite_of_a_plain_version_forgets_only_the_attempts_before_that_version():
    cluster = conditional_cluster()
    before = conditional_put(cluster)
    cluster.put(MEMBER, b"plain")
    after = conditional_put(cluster)
    rewrite(cluster, b"new")
    assert (probe(cluster, before), probe(cluster, after)) == (Verdict.FORGOTTEN, Verdict.FAILED)


def test_a_put_after_a_rewrite_erases_the_receipts():
    cluster = conditional_cluster()
    complete(cluster, won := conditional_put(cluster))
    rewrite(cluster, b"new")
    cluster.put(MEMBER, b"plain")
    assert probe(cluster, won) is Verdict.FORGOTTEN


@puts_and_deletes
def test_an_unchosen_proposal_with_a_high_ballot_does_not_undo_a_later_rewrite(value):
    change = applied(value, [proposal("a1", 1)])
    unchosen = proposal("b1", 2, round_=10)
    merged = sync(change.record, Record(context("b1"), (unchosen,), ()))
    assert current_version(merged, DEFAULT.resolve, SITE, takes_newest=True) == change.version
    assert register_of(merged, change.version, 0, SITE).receipts.startswith(RECEIPT)


@puts_and_deletes
def test_a_rewrite_is_no_assignment_and_keeps_its_time_when_it_is_proposed_again(value):
    cluster = conditional_cluster()
    retry = SimpleNamespace(began=cluster.write_request(None).timestamp)
    write = rewrite(cluster, value)
    for _ in range(2):
        assert overwrite_during(retry, read(cluster)) is None
        assert last_change(read(cluster)) == write.timestamp
        call(cluster, Action.READ, key=MEMBER)
    assert probe(cluster, conditional_put(cluster)) is Verdict.FAILED
    assert last_change(read(cluster)) == write.timestamp


@puts_and_deletes
def test_a_rewrite_lists_the_write_that_it_replaces(value):
    cluster = conditional_cluster()
    cluster.put(MEMBER, b"plain", write_id=b"another-client-1")
    rewrite(cluster, value)
    (stored,) = read(cluster).detail.versions
    assert decode_replaced(stored.extension).plain == (b"another-client-1",)


@pytest.mark.parametrize(
    ("versions", "horizon"),
    [
        ([], stamp(-2)),
        ([version("a1", ms=3)], stamp(3)),
        ([proposal("a1", 1)], stamp(-5)),
        ([proposal("a1", 1), version("b1", ms=3)], stamp(3)),
        ([proposal("a1", 1), version("b1", ms=0)], stamp(-5)),
        ([version("a1", ms=3_600_000)], stamp(10)),
    ],
    ids=["absent", "plain", "proposal", "newer plain", "older plain", "wrong clock"],
)
def test_the_horizon_is_that_of_the_newest_version_that_was_read(versions, horizon):
    for _ in range(2):
        change = applied(b"new", versions)
        assert register_of(change.record, change.version, stamp(-2), SITE).horizon == horizon
        versions = change.record.versions


def test_old_receipts_are_dropped_and_raise_the_horizon():
    operation = Rewrite.of(b"new", [proposal("a1", 1)], WALL_MS + RECEIPT_MS + 2)
    assert operation.note == RewriteNote(stamp(1), b"")


@puts_and_deletes
def test_the_fast_path_stores_the_same_version(value):
    write = write_of(value, [proposal("a1", 1)])
    fast = write.operation.successor(write, None, SITE.dot, WALL_MS)
    assert fast == applied(value, [proposal("a1", 1)]).version
    assert fast.is_tombstone == write.operation.frees_space == (value is None)


@pytest.mark.parametrize("value", [b"v" * 10, b"", None])
def test_a_forwarded_rewrite_keeps_its_receipts_which_do_not_count_as_its_value(value):
    write = write_of(value, [proposal("a1", 1)])
    found, failures = PeerCodec(validator(value_bytes=10), lambda: NOW).requests(1, sent(write))
    assert (found.forwards, failures) == ([write], [])
    assert found.forwards[0].operation.note.receipts == RECEIPT


@pytest.mark.parametrize("size", [0, 5, 20])
def test_a_forwarded_rewrite_with_an_incomplete_note_fails(size):
    frame = sent(write_of(b"new", [proposal("a1", 1)]))
    frame.forwards.puts.value[0] = frame.forwards.puts.value[0][:size]
    _, (failure,) = codec().requests(1, frame)
    assert "complete receipts" in failure.message


@puts_and_deletes
def test_a_client_cannot_send_a_rewrite(value):
    forwards = sent(write_of(value, [])).forwards
    _, (failure,) = decode_puts(validator(), forwards.puts, forwards.keyspaces)
    assert failure.reason is Reason.UNSUPPORTED_FLAGS
