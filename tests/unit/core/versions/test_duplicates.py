"""Tests that versions of one write count as one, so that replacing one replaces them all."""

from __future__ import annotations

import pytest

from kvnode.core.versions.duplicates import (
    CLIENTS_MAX,
    EXPLICIT_MAX,
    ReplacedWrites,
    WriteIdentity,
    decode_replaced,
    drop_duplicates,
    encode_replaced,
    has_replaced,
    identity_of,
    is_replaced_by,
    latest_of,
)
from kvnode.core.versions.dvvset import EMPTY, Version, check, covers
from kvnode.core.versions.merge import sync
from tests.unit.core.builders import context, dot, record, version, write_id

LATE = record(version("c1", write_id=write_id("b1"), ms=1))
"""A duplicate of write b1, created by a second coordinator."""


def put_of(client: str, number: int) -> bytes:
    """Return the id of a client's write."""
    return client.encode().ljust(8, b".") + number.to_bytes(8, "big")


def plain(client: str, number: int) -> WriteIdentity:
    return WriteIdentity(put_of(client, number), is_explicit=False)


def explicit(client: str, number: int) -> WriteIdentity:
    return WriteIdentity(put_of(client, number), is_explicit=True)


def heir(*replaced: WriteIdentity) -> bytes:
    """Return the replaced-writes extension of another client's write that replaces these."""
    return encode_replaced(plain("heir", 1), replaced, ())


OLD = WriteIdentity(write_id("b1"), is_explicit=False)


def test_version_remembers_replaced_writes_transitively() -> None:
    older = encode_replaced(plain("b", 1), [plain("a", 1)], ())
    memory = encode_replaced(plain("c", 1), [plain("b", 1)], [older])
    assert decode_replaced(memory) == ReplacedWrites((put_of("b", 1), put_of("a", 1)))


def test_clients_last_plain_put_represents_all_its_earlier_ones() -> None:
    memory = heir(plain("a", 3), plain("a", 9), plain("a", 5))
    assert decode_replaced(memory) == ReplacedWrites((put_of("a", 9),))
    assert encode_replaced(plain("b", 1), [plain("a", 2)], [memory]) == memory


def test_plain_put_implies_its_clients_earlier_puts_but_an_explicit_put_lists_them() -> None:
    assert encode_replaced(plain("a", 2), [plain("a", 1)], ()) == b""
    memory = encode_replaced(explicit("a", 2), [plain("a", 1)], ())
    assert decode_replaced(memory) == ReplacedWrites((put_of("a", 1),))


def test_explicit_puts_are_remembered_one_by_one() -> None:
    memory = heir(explicit("a", 3), plain("a", 2), explicit("a", 1))
    assert decode_replaced(memory) == ReplacedWrites(
        (put_of("a", 2),), (put_of("a", 3), put_of("a", 1))
    )


def test_only_the_newest_replaced_writes_are_remembered() -> None:
    memory = b""
    for number in range(1, 10):
        replaced = [plain(f"p{number}", 1), explicit(f"e{number}", 1)]
        memory = encode_replaced(plain("heir", number), replaced, [memory])
    kept = decode_replaced(memory)
    assert kept.plain == tuple(put_of(f"p{number}", 1) for number in (9, 8, 7, 6))
    assert kept.explicit == tuple(put_of(f"e{number}", 1) for number in (9, 8, 7, 6))
    assert (len(kept.plain), len(kept.explicit)) == (CLIENTS_MAX, EXPLICIT_MAX)


def test_a_write_that_replaced_nothing_remembers_nothing() -> None:
    assert encode_replaced(plain("a", 1), [], ()) == b""


@pytest.mark.parametrize("strange", [b"\x01" + bytes(8), b"\x02\x01short", b"\x03"])
def test_extension_of_an_unknown_format_lists_no_replaced_writes(strange: bytes) -> None:
    assert decode_replaced(strange) == ReplacedWrites()


def test_late_duplicate_of_a_replaced_write_is_dropped() -> None:
    new = record(version("d1", ms=5, is_explicit=True, extension=heir(OLD)))
    merged = drop_duplicates(sync(new, LATE), new, LATE)
    check(merged)
    assert [each.dot for each in merged.versions] == [dot("d1")]
    assert covers(merged.context, dot("c1"))


def made(name: str, write: WriteIdentity, *, ms: int, extension: bytes = b"") -> Version:
    """Return a version of a client's write, with the dot `name`."""
    return version(
        name, write_id=write.write_id, is_explicit=write.is_explicit, ms=ms, extension=extension
    )


def survivors(*versions: Version) -> list[str]:
    """Merge concurrent versions and return the survivors."""
    records = [record(each) for each in versions]
    merged = records[0]
    for each in records[1:]:
        merged = drop_duplicates(sync(merged, each), merged, each)
    check(merged)
    return [each.value.decode() for each in merged.versions]


def test_last_plain_put_of_one_client_survives_in_any_merge_order() -> None:
    # This holds for any number of puts in between, and even if the clock was set back.
    stuck, last = made("b1", plain("a", 1), ms=9), made("c1", plain("a", 99), ms=5)
    assert survivors(stuck, last) == survivors(last, stuck) == ["c1"]


def test_replacing_a_clients_put_also_replaces_its_earlier_puts() -> None:
    stuck = made("b1", plain("a", 1), ms=1)
    heirs = made("c1", plain("b", 1), ms=5, extension=heir(plain("a", 7)))
    assert survivors(stuck, heirs) == survivors(heirs, stuck) == ["c1"]
    later = made("d1", plain("a", 8), ms=1)
    assert survivors(later, heirs) == ["c1", "d1"]


def test_explicit_puts_stay_siblings_of_the_same_clients_other_puts() -> None:
    first, second = made("b1", explicit("a", 1), ms=1), made("c1", explicit("a", 2), ms=2)
    assert survivors(first, second) == ["b1", "c1"]
    assert survivors(made("b1", plain("a", 1), ms=1), second) == ["b1", "c1"]
    assert survivors(first, made("d1", plain("a", 2), ms=2)) == ["b1", "d1"]


def test_superseding_one_duplicate_drops_the_others() -> None:
    first = record(version("b1"))
    beside = record(
        version("d1", ms=5, is_explicit=True),
        *LATE.versions,
        seen=context("b1", "c1", "d1"),
    )
    merged = drop_duplicates(sync(beside, first), beside, first)
    check(merged)
    assert [each.dot for each in merged.versions] == [dot("d1")]


def test_dropping_duplicates_is_idempotent_and_commutative() -> None:
    new = record(version("d1", ms=5, is_explicit=True, extension=heir(OLD)))
    once = drop_duplicates(sync(new, LATE), new, LATE)
    assert drop_duplicates(sync(once, LATE), once, LATE) == once
    assert drop_duplicates(sync(LATE, new), LATE, new) == once


def test_write_of_another_client_is_not_dropped_as_a_duplicate() -> None:
    new = record(version("d1", ms=5, is_explicit=True, extension=heir(OLD)))
    other = record(version("e1", ms=1))
    merged = sync(new, other)
    assert drop_duplicates(merged, new, other) == merged


def test_duplicate_is_kept_if_it_would_be_the_last_version() -> None:
    first, second = record(version("b1")), record(*LATE.versions, seen=context("b1", "c1"))
    merged = sync(first, second)
    assert drop_duplicates(merged, first, second) == merged


def test_dropping_duplicates_from_an_empty_record_changes_nothing() -> None:
    assert drop_duplicates(EMPTY, EMPTY, EMPTY) == EMPTY


def test_retry_of_a_replaced_write_is_recognised() -> None:
    new = record(version("d1", extension=heir(OLD, explicit("e", 5))))
    assert has_replaced(new, OLD)
    assert has_replaced(new, explicit("e", 5))
    assert not has_replaced(new, plain("e", 5))
    assert not has_replaced(new, explicit("e", 4))
    assert not has_replaced(new, identity_of(new.versions[0]))


def test_latest_plain_put_of_a_client_is_found_among_replaced_writes() -> None:
    state = record(
        version("d1", write_id=put_of("a", 5), extension=heir(plain("b", 7))),
        version("e1", write_id=put_of("b", 6)),
        version("f1", write_id=put_of("b", 9), is_explicit=True),
    )
    assert [latest_of(state, plain(name, 1)) for name in "abc"] == [5, 7, 0]


def test_is_behind_orders_only_the_plain_puts_of_one_client() -> None:
    held = plain("a", 5)
    assert is_replaced_by(plain("a", 4), held, b"")
    assert not is_replaced_by(held, held, b"")
    assert not is_replaced_by(plain("a", 6), held, b"")
    assert not is_replaced_by(explicit("a", 4), held, b"")
    assert not is_replaced_by(plain("a", 4), explicit("a", 5), b"")
    memory = heir(plain("a", 5))
    assert is_replaced_by(plain("a", 4), plain("b", 1), memory)
    assert is_replaced_by(plain("a", 5), plain("b", 1), memory)
    assert not is_replaced_by(plain("a", 6), plain("b", 1), memory)
