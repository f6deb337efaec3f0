"""The checker detects a turn that does more work than its input justifies."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.jobs.journal.responder import DECODED_BYTES, READ_BLOCKS
from kvnode.core.keys import encode_key
from kvnode.core.messages.background import (
    BackgroundRequests,
    BackgroundResponses,
    Fence,
    KeysResponse,
    LogLosers,
)
from kvnode.core.messages.events import (
    ConflictsRestored,
    Instant,
    Outbox,
    PeerReplies,
    PeerRequests,
    ReplicaRead,
    Resume,
)
from kvnode.core.messages.journal import JournalCopy, JournalSource
from kvnode.core.node import Turn
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.record import Encoded
from tests.sim.checks.story import Broken
from tests.sim.checks.turns import check_turn, copied_blocks, items_of
from tests.sim.world.cluster import Cluster

KEY = encode_key("default", b"k")
READ = ReplicaRead(1, KEY, Instant(1), b"")
LIMITS = replace(Limits(), exchange_window=1, settle_window=1, hint_window=1)


def turn_of(*, messages: int = 0, entries: int = 0, node_clock: int = 0) -> Turn:
    batch = WriteBatch()
    for number in range(entries):
        batch.put(Family.RECORDS, b"%d" % number, b"")
    for number in range(node_clock):
        batch.delete(Family.FLOORS, b"%d" % number)
    return Turn(1, batch, Outbox(peers={2: [READ] * messages}))


TOPOLOGY = Cluster(1, nodes=3).topology


def check(
    turn: Turn,
    *,
    items: int = 1,
    copied: int = 0,
    waiting: int = 0,
    fetched: int = 0,
    scans: tuple[int, ...] = (),
    incarnations: int = 3,
) -> None:
    check_turn(
        turn,
        items=items,
        copied=copied,
        waiting=waiting,
        fetched=fetched,
        scans=scans,
        limits=LIMITS,
        topology=TOPOLOGY,
        incarnations=incarnations,
    )


def test_items_of_counts_the_requests_and_fetched_keys_in_events() -> None:
    requests = PeerRequests(1, reads=[READ, READ])
    assert items_of([requests, PeerReplies(1), Resume(1, [KEY]), Resume(2)]) == 5


def test_each_losing_sibling_to_log_counts_as_one_input_item() -> None:
    dots = tuple(Dot(7, counter) for counter in range(1, 128))
    query = LogLosers(1, KEY, Fence(1, 7, b"digest"), 0, Dot(7, 128), dots, "votes")
    logged = turn_of(entries=len(dots))

    check(logged, items=items_of([BackgroundRequests(2, [query])]))

    with pytest.raises(Broken, match="127 entries written"):
        check(logged, items=items_of([BackgroundRequests(2, [query._replace(losers=dots[:1])])]))


def copy_of(*sizes: int) -> list[BackgroundRequests]:
    blocks = tuple(enumerate(map(bytes, sizes), start=1))
    copy = JournalCopy(1, JournalSource(4, 0, b"default"), 0, len(blocks), blocks)
    return [BackgroundRequests(2, [copy])]


def test_each_copied_journal_block_allows_one_entry_and_nothing_else() -> None:
    events = copy_of(*[1] * READ_BLOCKS)
    inputs = {"items": items_of(events), "copied": copied_blocks(events)}
    check(turn_of(entries=READ_BLOCKS), **inputs)
    with pytest.raises(Broken, match="entries written"):
        check(turn_of(entries=2 * READ_BLOCKS), **inputs)
    with pytest.raises(Broken, match="messages sent"):
        check(turn_of(messages=30), **inputs)


@pytest.mark.parametrize(
    ("largest", "what"), [([1] * READ_BLOCKS, "blocks"), ([DECODED_BYTES - 1, 1], "bytes")]
)
def test_checker_detects_a_journal_copy_with_one_block_too_many(largest, what) -> None:
    assert copied_blocks(copy_of(*largest)) == len(largest)
    with pytest.raises(Broken, match=rf"9-turns-are-bounded: [\d,]+ {what} "):
        copied_blocks(copy_of(*largest, 1))


def test_each_restored_conflict_log_entry_counts_as_one_input_item() -> None:
    assert items_of([ConflictsRestored([(b"", b"")] * 127, 1)]) == 128


def test_each_streamed_record_counts_as_one_input_item() -> None:
    copies = KeysResponse(1, True, (KEY,) * 127, (), True, b"", (Encoded(b"record"),) * 127)
    assert items_of([BackgroundResponses(2, [copies])]) == 128
    assert items_of([BackgroundResponses(2, [copies._replace(records=())])]) == 1


def test_turn_may_reset_the_floors_of_all_partitions_and_incarnations() -> None:
    dropped = turn_of(
        entries=1, node_clock=21 * TOPOLOGY.partitions
    )  # plus the entries of their terms
    check(dropped, incarnations=20)
    with pytest.raises(Broken, match="168 floors written in one turn, the bound is 160"):
        check(dropped, incarnations=19)


def test_turn_within_the_bounds_of_its_input_passes() -> None:
    check(turn_of(messages=12, entries=20), items=2, fetched=2, scans=(64, 64))


@pytest.mark.parametrize(
    ("scans", "what"), [((512,) * 20, "entries scanned"), ((513,), "entries of a slice")]
)
def test_checker_detects_a_turn_that_scans_too_much(scans, what) -> None:
    with pytest.raises(Broken, match=what):
        check(turn_of(), scans=scans)


@pytest.mark.parametrize(
    ("turn", "fetched", "what"),
    [
        (turn_of(messages=30), 0, "messages sent"),
        (turn_of(entries=200), 0, "entries written"),
        (turn_of(), 1_000, "keys fetched"),
    ],
    ids=["messages", "entries", "keys"],
)
def test_checker_detects_a_turn_that_exceeds_a_bound(turn: Turn, fetched: int, what: str) -> None:
    with pytest.raises(Broken, match=rf"9-turns-are-bounded: [\d,]+ {what} in one turn"):
        check(turn, fetched=fetched)


def test_operations_in_flight_raise_the_message_bound_of_a_turn() -> None:
    check(turn_of(messages=30), waiting=5)
