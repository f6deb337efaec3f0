"""What may become of a topology, and in which words it is refused."""

from __future__ import annotations

import re

import pytest

from kvnode.core.keys import decode_key, encode_key, keyspace_of
from kvnode.core.ring.changes import (
    AlterKeyspace,
    Change,
    CreateKeyspace,
    DropKeyspace,
    InvalidChange,
    NameVoter,
    UnknownName,
    changed,
)
from kvnode.core.ring.topology import AppliedChange, Keyspace, Member, NodeId, Resolve, Topology


def born(nodes: int = 5, *keyspaces: Keyspace) -> Topology:
    return Topology.at_birth(
        cluster_id=b"c" * 16,
        name="test",
        partitions=64,
        members=[
            Member(id=NodeId(f"n{number}"), number=number, address=f"127.0.0.1:{7000 + number}")
            for number in range(1, nodes + 1)
        ],
        keyspaces=keyspaces or [Keyspace(name="default")],
    )


def made(topology: Topology, change: Change, change_id: bytes) -> Topology:
    return changed(topology, [change], change_id)


def test_a_new_keyspace_has_the_usual_settings_and_moves_nobody() -> None:
    before = born()
    after = made(before, CreateKeyspace("carts", {"resolve": Resolve.SIBLINGS}), b"id")
    carts = after.keyspace("carts")
    assert carts == Keyspace(name="carts", resolve=Resolve.SIBLINGS, life=2)
    assert (after.epoch, after.made) == (2, (AppliedChange(b"id", 2),))
    assert (after.owner_numbers, after.members) == (before.owner_numbers, before.members)


def test_in_a_small_cluster_it_has_as_many_copies_as_there_are_nodes() -> None:
    two = born(2, Keyspace(name="default", n=2))
    carts = made(two, CreateKeyspace("carts", {}), b"").keyspace("carts")
    assert carts is not None
    assert (carts.n, carts.r, carts.w) == (2, 2, 2)


def test_more_copies_than_any_keyspace_has_widen_the_rows_behind_their_owners() -> None:
    before = born()
    after = made(before, CreateKeyspace("carts", {"n": 4}), b"")
    rows = list(zip(before.owner_numbers, after.owner_numbers, strict=True))
    assert all(wide[:3] == row and len({*wide}) == 4 for row, wide in rows)
    last = [wide[3] for _, wide in rows]
    assert max(map(last.count, range(1, 6))) - min(map(last.count, range(1, 6))) <= 2
    narrow = made(after, DropKeyspace("carts"), b"")
    assert narrow.owner_numbers == before.owner_numbers


def test_a_keyspace_that_is_made_again_is_another_one() -> None:
    first = made(born(), CreateKeyspace("carts", {}), b"")
    second = made(made(first, DropKeyspace("carts"), b""), CreateKeyspace("carts", {}), b"")
    names = []
    for topology in (first, second):
        carts = topology.keyspace("carts")
        assert carts is not None
        key = encode_key("carts", b"key", life=carts.life)
        assert decode_key(key)[:2] == ("carts", b"key")
        names.append(keyspace_of(key))
        assert topology.stored(names[-1]) is carts
    assert names[0] != names[1]
    assert second.stored(names[0]) is None
    assert [each.stored for each in second.dropped] == names[:1]


def test_settings_are_altered_and_what_is_not_named_stays() -> None:
    before = made(born(), CreateKeyspace("carts", {"ttl_s": 60}), b"")
    carts = made(before, AlterKeyspace("carts", {"sloppy": False}), b"").keyspace("carts")
    assert carts is not None
    assert (carts.sloppy, carts.ttl_s, carts.life) == (False, 60, 2)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (CreateKeyspace("default", {}), "keyspace default already exists"),
        (CreateKeyspace("a\x1f7", {}), "printable text"),
        (CreateKeyspace("x" * 65, {}), "printable text of 1 to 64 bytes"),
        (
            CreateKeyspace("carts", {"n": 6}),
            "n must be between 1 and the number of nodes (5), not 6",
        ),
        (CreateKeyspace("carts", {"w": 4}), "keyspace carts: w must be between 1 and n (3), not 4"),
        (
            AlterKeyspace("default", {"n": 6}),
            "n must be between 1 and the number of nodes (5), not 6",
        ),
        (
            AlterKeyspace("default", {"r": 4}),
            "keyspace default: r must be between 1 and n (3), not 4",
        ),
        (DropKeyspace("default"), "keyspace default cannot be dropped"),
    ],
)
def test_what_cannot_be_is_refused_in_words(change: CreateKeyspace, words: str) -> None:
    with pytest.raises(InvalidChange, match=re.escape(words)):
        made(born(), change, b"")


def test_a_name_that_is_not_there_is_told_apart() -> None:
    for change in (AlterKeyspace("carts", {}), DropKeyspace("carts")):
        with pytest.raises(UnknownName, match="keyspace 'carts' does not exist"):
            made(born(), change, b"")


def test_a_store_that_began_anew_votes_once_it_is_named() -> None:
    member = made(born(), NameVoter(2, 77), b"").by_number(2)
    assert member is not None
    assert member.voter == 77


def test_the_latest_changes_are_known_and_no_more() -> None:
    topology = born()
    for number in range(70):
        topology = made(topology, AlterKeyspace("default", {}), b"%d" % number)
    assert [each.id for each in topology.made] == [b"%d" % number for number in range(6, 70)]
