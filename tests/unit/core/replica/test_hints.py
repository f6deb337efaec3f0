"""Tests for hint storage: its format, its ledger, and when a hint may be deleted.

Each test drives one `Hints` over a dict that applies each turn's batch, as a store would.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.hints import (
    Hint,
    HintLedger,
    Hints,
    HintsFull,
    UnreadableHint,
    decode_hint,
    encode_hint,
    hint_key,
    hint_record,
    owner_bounds,
    split_hint_key,
)
from kvnode.core.versions.dvvset import EMPTY, Dot, Record
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import Encoded, decode, encode
from tests.unit.core.builders import KEY, WALL_MS, dot, record, version

OWNER, OTHER = 2, 3
NAME = hint_key(OWNER, KEY)
STATE = record(version("a1"))
NEWER = record(version("a2", b"longer than it was", ms=1))
ROOMY = 1 << 20


class Changes:
    """A `Hints` with its own store, all of which is visible to every turn."""

    def __init__(self, *, bytes_max: int = ROOMY, store: dict[bytes, bytes] | None = None) -> None:
        self.store = {} if store is None else store
        self.hints = Hints(bytes_max=bytes_max)
        self.hints.load(self.store.items())
        self.unreadable: set[bytes] = set()
        self.absent: list[bytes] = [NAME]

    def turn(self, what: Callable[[Hints], object] = lambda hints: None, ms: int = 0) -> WriteBatch:
        batch = WriteBatch()
        found = dict.fromkeys(self.absent) | self.store
        self.hints.begin(found, self.unreadable, batch, WALL_MS + ms)
        what(self.hints)
        for family, name, value in batch.changes:
            assert family is Family.HINTS
            if value is None:
                self.store.pop(name, None)
            else:
                self.store[name] = value
        self.hints.check()
        return batch

    def keep(
        self,
        owner: NodeNumber = OWNER,
        state: Record = STATE,
        key: StorageKey = KEY,
        *,
        w: int = 2,
        ms: int = 0,
    ) -> None:
        self.turn(lambda hints: hints.keep(owner, key, state, w=w), ms)

    def sends(self, request: int) -> None:
        self.turn(lambda hints: hints.note_sent(NAME, request))

    def ledger(self, owner: NodeNumber = OWNER) -> HintLedger:
        return self.hints.ledgers[owner]


# ---- entries ------------------------------------------------------------------------------------


@pytest.mark.parametrize("gone", [(), (dot("a1"), dot("c7"))])
def test_hint_encoding_round_trips(gone: tuple[Dot, ...]) -> None:
    hint = Hint(WALL_MS, 2, encode(KEY, STATE), gone)
    assert decode_hint(encode_hint(hint)) == hint
    assert split_hint_key(NAME) == (OWNER, KEY)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x01short",
        b"\x03" + encode_hint(Hint(1, 1, encode(KEY, STATE)))[1:],
        encode_hint(Hint(1, 1, Encoded(b""), (dot("a1"),)))[:-1],
    ],
)
def test_hint_with_unknown_format_or_truncated_header_is_unreadable(data: bytes) -> None:
    with pytest.raises(UnreadableHint):
        decode_hint(data)


def test_hints_of_one_replica_form_an_exclusive_key_range() -> None:
    first, end = owner_bounds(255)
    keys = [StorageKey(b""), KEY, StorageKey(b"\xff" * 40)]
    assert all(first <= hint_key(255, key) < end for key in keys)
    assert not any(first <= hint_key(owner, key) < end for owner in (254, 256) for key in keys)


# ---- storing -------------------------------------------------------------------------------------


def test_stored_hint_is_in_the_batch_and_visible_in_the_same_turn() -> None:
    shelf = Changes()
    seen: list[Record] = []

    def keep_and_look(hints: Hints) -> None:
        hints.keep(OWNER, KEY, STATE, w=2)
        seen.append(hints.held(KEY, (OWNER,)))

    batch = shelf.turn(keep_and_look)
    assert [change[:2] for change in batch.changes] == [(Family.HINTS, NAME)]
    assert seen == [STATE]
    assert decode_hint(shelf.store[NAME]) == Hint(WALL_MS, 2, encode(KEY, STATE))


def test_hint_lists_the_dots_that_were_superseded_on_the_fallback() -> None:
    """The replica never saw these dots, so its node clock would otherwise have a gap."""
    shelf = Changes()
    for number in range(1, 5):
        shelf.keep(state=record(version(f"a{number}", ms=number)))
    hint = decode_hint(shelf.store[NAME])
    assert hint.gone == (dot("a1"), dot("a2"), dot("a3"))
    assert decode(KEY, hint.record).context.dots == frozenset()
    assert decode(KEY, hint_record(KEY, hint)).context.dots == frozenset(hint.gone)


def test_superseded_dots_are_omitted_if_they_do_not_fit() -> None:
    shelf = Changes(bytes_max=len(SOUND))
    shelf.keep()
    shelf.keep(state=record(version("a2", ms=1)))
    assert decode_hint(shelf.store[NAME]).gone == ()


def test_damaged_list_of_superseded_dots_is_discarded() -> None:
    """A damaged dot could be that of a live write, which the replica would then never accept."""
    data = bytearray(encode_hint(Hint(1, 1, encode(KEY, STATE), (dot("a4"),))))
    data[len(data) - len(encode(KEY, STATE)) - 16] ^= 1
    assert decode_hint(bytes(data)) == Hint(1, 1, encode(KEY, STATE))


def test_updated_hint_keeps_its_creation_time_and_the_greater_w() -> None:
    shelf = Changes()
    shelf.keep(w=3)
    shelf.keep(state=NEWER, w=1, ms=5_000)
    assert decode_hint(shelf.store[NAME])[:3] == (WALL_MS, 3, encode(KEY, NEWER))
    assert (shelf.ledger().pending, shelf.ledger().bytes) == (1, len(shelf.store[NAME]))


def test_held_record_merges_the_hints_for_the_given_replicas() -> None:
    shelf = Changes()
    shelf.keep(OWNER, STATE)
    shelf.keep(OTHER, record(version("b1")))
    held: list[Record] = []
    shelf.turn(lambda hints: held.append(hints.held(KEY, (OWNER, OTHER))))
    shelf.turn(lambda hints: held.append(hints.held(KEY, (OTHER,))))
    shelf.turn(lambda hints: held.append(hints.held(KEY, (9,))))
    assert held == [sync(STATE, record(version("b1"))), record(version("b1")), EMPTY]


def test_has_fetched_reports_which_hints_the_turn_loaded() -> None:
    shelf = Changes()
    shelf.unreadable.add(hint_key(OTHER, KEY))
    shelf.turn()
    assert [shelf.hints.has_fetched(owner, KEY) for owner in (OWNER, OTHER, 9)] == [
        True,
        True,
        False,
    ]


# ---- unreadable hints ----------------------------------------------------------------------------

SOUND = encode_hint(Hint(WALL_MS, 2, encode(KEY, STATE)))


@pytest.mark.parametrize(
    "data", [b"\x09" + SOUND[1:], SOUND[:5], SOUND[:-1] + b"#"], ids=["format", "torn", "record"]
)
def test_damaged_hint_is_not_treated_as_absent(data: bytes) -> None:
    shelf = Changes(store={NAME: data})
    with pytest.raises(UnreadableHint):
        shelf.turn(lambda hints: hints.held(KEY, (OTHER, OWNER)))


def test_hint_whose_read_failed_is_not_treated_as_absent() -> None:
    shelf = Changes()
    shelf.unreadable.add(NAME)
    shelf.absent.clear()
    with pytest.raises(UnreadableHint):
        shelf.turn(lambda hints: hints.held(KEY, (OWNER,)))


def test_hint_with_an_invalid_header_is_neither_counted_nor_returned() -> None:
    shelf = Changes(store={NAME: SOUND[:5]})
    current: list[Hint | None] = []
    shelf.turn(lambda hints: current.append(hints.current(NAME)))
    assert (shelf.hints.pending, current) == (0, [None])


# ---- full ---------------------------------------------------------------------------------------


def test_a_write_that_does_not_fit_is_refused_and_changes_nothing() -> None:
    shelf = Changes(bytes_max=len(SOUND))
    shelf.keep()
    before = dict(shelf.store)
    with pytest.raises(HintsFull):
        shelf.keep(OTHER)
    with pytest.raises(HintsFull):
        shelf.keep(state=NEWER)
    assert shelf.store == before
    assert (shelf.ledger(OTHER).refused, shelf.ledger().refused) == (1, 1)
    assert (shelf.ledger().pending, shelf.ledger().bytes) == (1, len(SOUND))


def test_hint_space_can_be_filled_to_the_last_byte() -> None:
    Changes(bytes_max=len(SOUND)).keep()
    with pytest.raises(HintsFull):
        Changes(bytes_max=len(SOUND) - 1).keep()


def test_hint_can_shrink_even_if_it_still_exceeds_a_lowered_limit() -> None:
    shelf = Changes()
    shelf.keep(state=NEWER)
    lowered = Hints(bytes_max=1)
    lowered.load(shelf.store.items())
    lowered.begin(shelf.store, frozenset(), WriteBatch(), WALL_MS)
    lowered.keep(OWNER, KEY, record(version("a2", b"", ms=2)), w=2)
    assert lowered.ledgers[OWNER].bytes == len(SOUND) - len(b"a1")


def test_zero_hint_space_refuses_every_hint() -> None:
    with pytest.raises(HintsFull):
        Changes(bytes_max=0).keep()


# ---- deleting ------------------------------------------------------------------------------------


def test_hint_is_deleted_once_its_delivery_is_acknowledged() -> None:
    shelf = Changes()
    shelf.keep()
    shelf.sends(7)
    assert shelf.hints.is_sent(NAME)
    batch = shelf.turn(lambda hints: hints.on_delivered(NAME, 7))
    assert batch.changes == [(Family.HINTS, NAME, None)]
    assert shelf.ledger() == HintLedger(delivered=1)
    assert not shelf.hints.is_sent(NAME)


def test_expired_hint_is_counted_separately_from_delivered_ones() -> None:
    shelf = Changes()
    shelf.keep()
    shelf.sends(7)
    shelf.turn(lambda hints: hints.give_up(NAME, 7))
    assert (shelf.store, shelf.ledger()) == ({}, HintLedger(aged=1))


@pytest.mark.parametrize("leave", [Hints.on_delivered, Hints.give_up])
def test_hint_updated_during_delivery_is_not_deleted(
    leave: Callable[[Hints, bytes, int], None],
) -> None:
    shelf = Changes()
    shelf.keep()
    shelf.sends(7)
    shelf.keep(state=NEWER)
    assert not shelf.hints.is_sent(NAME)
    shelf.turn(lambda hints: leave(hints, NAME, 7))
    assert decode_hint(shelf.store[NAME]).record == encode(KEY, NEWER)
    assert (shelf.ledger().pending, shelf.ledger().delivered, shelf.ledger().aged) == (1, 0, 0)


def test_hint_is_kept_and_can_be_resent_after_a_failed_delivery() -> None:
    shelf = Changes()
    shelf.keep()
    shelf.sends(7)
    shelf.turn(lambda hints: hints.forget_sent(NAME, 7))
    assert not shelf.hints.is_sent(NAME)
    shelf.turn(lambda hints: hints.on_delivered(NAME, 7))
    assert NAME in shelf.store


def test_outcome_of_an_earlier_delivery_does_not_affect_a_later_one() -> None:
    shelf = Changes()
    shelf.keep()
    shelf.sends(7)
    shelf.keep(state=NEWER)
    shelf.sends(8)
    shelf.turn(lambda hints: hints.forget_sent(NAME, 7))
    shelf.turn(lambda hints: hints.on_delivered(NAME, 7))
    assert shelf.hints.is_sent(NAME)
    shelf.turn(lambda hints: hints.on_delivered(NAME, 8))
    assert shelf.store == {}


def test_hint_stored_after_a_deletion_in_the_same_turn_is_new() -> None:
    shelf = Changes()
    shelf.keep()
    shelf.sends(7)

    def leave_and_keep(hints: Hints) -> None:
        hints.on_delivered(NAME, 7)
        hints.keep(OWNER, KEY, NEWER, w=2)

    shelf.turn(leave_and_keep, ms=3_000)
    assert decode_hint(shelf.store[NAME]).created_ms == WALL_MS + 3_000
    assert (shelf.ledger().pending, shelf.ledger().delivered) == (1, 1)


# ---- the ledger ---------------------------------------------------------------------------------


def test_oldest_hint_time_is_rounded_to_seconds_and_updated_on_deletion() -> None:
    shelf = Changes()
    shelf.keep(ms=-9_500)
    shelf.keep(key=encode_key("default", b"other"), ms=-2_000)
    assert shelf.ledger().oldest_ms == WALL_MS - 10_000
    shelf.sends(7)
    shelf.turn(lambda hints: hints.on_delivered(NAME, 7))
    assert shelf.ledger().oldest_ms == WALL_MS - 2_000
    assert HintLedger().oldest_ms == 0


def test_ledger_is_rebuilt_from_the_store_after_a_restart() -> None:
    shelf = Changes()
    shelf.keep(ms=-4_000)
    shelf.keep(OTHER)
    again = Changes(store=shelf.store)
    assert again.hints.ledgers == shelf.hints.ledgers
    assert again.hints.pending == 2


KEYS = [encode_key("default", b"%d" % number) for number in range(2)]
NARROW = 400
"""Bytes of hint space: enough for three small hints, and occasionally four."""

moves = st.lists(
    st.tuples(
        st.sampled_from(["keep", "keep", "send", "deliver", "give up", "forget", "restart"]),
        st.integers(1, 2),
        st.sampled_from(KEYS),
        st.integers(0, 2),
    ),
    max_size=40,
)


def play(shelf: Changes, what: str, name: bytes, number: int) -> Changes:
    """Apply one action to a hint. `number` selects its size or is the request id."""
    hints = shelf.hints
    match what:
        case "keep":
            owner, key = split_hint_key(name)
            state = record(version("a1", b"v" * 60 * number))
            with contextlib.suppress(HintsFull):
                shelf.keep(owner, state, key, ms=700 * number)
        case "send" if name in shelf.store:
            shelf.turn(lambda _: hints.note_sent(name, number))
        case "deliver":
            shelf.turn(lambda _: hints.on_delivered(name, number))
        case "give up":
            shelf.turn(lambda _: hints.give_up(name, number))
        case "forget":
            shelf.turn(lambda _: hints.forget_sent(name, number))
        case "restart":
            return Changes(bytes_max=NARROW, store=shelf.store)
        case _:
            pass  # a send for a hint that does not exist
    return shelf


@given(moves)
def test_ledger_matches_a_recount_after_any_history(
    history: list[tuple[str, int, StorageKey, int]],
) -> None:
    shelf = Changes(bytes_max=NARROW)
    shelf.absent = [hint_key(owner, key) for owner in (1, 2) for key in KEYS]
    for what, owner, key, number in history:
        shelf = play(shelf, what, hint_key(owner, key), number)
        counted = Changes(bytes_max=NARROW, store=shelf.store).hints.ledgers
        # These counters belong to one incarnation, so a recount cannot reproduce them.
        kept = {
            owner: replace(ledger, delivered=0, aged=0, refused=0)
            for owner, ledger in shelf.hints.ledgers.items()
            if ledger.pending
        }
        assert kept == counted
        assert sum(map(len, shelf.store.values())) <= NARROW


@given(moves)
def test_every_stored_hint_is_pending_delivered_or_expired(
    history: list[tuple[str, int, StorageKey, int]],
) -> None:
    shelf, begun = Changes(bytes_max=NARROW), 0
    shelf.absent = [hint_key(owner, key) for owner in (1, 2) for key in KEYS]
    for what, owner, key, number in history:
        if what == "restart":
            continue
        before = hint_key(owner, key) in shelf.store
        shelf = play(shelf, what, hint_key(owner, key), number)
        begun += not before and hint_key(owner, key) in shelf.store
    ledgers = shelf.hints.ledgers.values()
    assert begun == sum(each.pending + each.delivered + each.aged for each in ledgers)
