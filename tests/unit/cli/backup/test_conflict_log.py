"""Encoding and decoding the conflict log of a backup."""

from __future__ import annotations

from dataclasses import replace

from kvclient import Conflict, Sibling
from kvnode.cli.backup.conflict_log import decode_conflict, encode_conflict

LOST = (
    Sibling("000000000000000a:1", b"\xff", 7, False, 9, False),
    Sibling("000000000000000b:2", None, 8, True, 0, False),
)
WON = Sibling("000000000000000a:3", b"told", 9, False, 0, True)


def test_a_conflict_round_trips_except_for_votes_and_the_winning_value() -> None:
    one = Conflict("carts", b"k", LOST, {"n1": LOST[0].dot}, 5, "newest", WON, True, b"room")

    again = decode_conflict(encode_conflict(one))

    winner = replace(WON, value=None, is_tombstone=True, has_won=False)
    assert again == replace(one, votes={}, winner=winner, has_value=False)
    assert encode_conflict(again) == encode_conflict(one)
    assert decode_conflict(encode_conflict(replace(one, winner=None))).winner is None
