"""Tests of parsing the text form of topology changes."""

from __future__ import annotations

import re

import pytest

from kvproto import kv_pb2 as pb
from kvproto.text.change_syntax import read_changes


def read(text: str) -> list[pb.Change]:
    return read_changes(text.split())


@pytest.mark.parametrize(
    ("text", "change"),
    [
        ("add n6 h:1", pb.Change(add_node=pb.Member(id="n6", address="h:1", weight=1))),
        (
            "ADD n6 http://h:1/ --rack=b --weight 0",
            pb.Change(add_node=pb.Member(id="n6", address="h:1", rack="b"), weighs=True),
        ),
        ("remove n2", pb.Change(remove_node=pb.NodeLeaves(node="n2"))),
        (
            "remove --lost n2 --accept-loss",
            pb.Change(remove_node=pb.NodeLeaves(node="n2", lost=True, accept_loss=True)),
        ),
        (
            "replace n2 n6 h:1 --lost",
            pb.Change(
                replace_node=pb.NodeReplaced(
                    node="n2", by=pb.Member(id="n6", address="h:1"), lost=True
                )
            ),
        ),
        ("set n2 --weight 0", pb.Change(set_node=pb.Member(id="n2"), weighs=True)),
        (
            "set n2 --rack b --address h:2",
            pb.Change(set_node=pb.Member(id="n2", rack="b", address="h:2")),
        ),
        (
            "keyspace alter carts --n 5 --w=3",
            pb.Change(alter_keyspace=pb.KeyspaceSettings(name="carts", n=5, w=3)),
        ),
        ("recover --lost n3,n4,", pb.Change(recover=pb.NodesLost(node=["n3", "n4"]))),
        ("regroup", pb.Change(regroup=pb.Regrouping())),
        ("recover", pb.Change(recover=pb.NodesLost())),
        ("transfers --pause", pb.Change(transfers=pb.TRANSFERS_PAUSE)),
        ("transfers --resume", pb.Change(transfers=pb.TRANSFERS_GO_ON)),
    ],
)
def test_each_verb_parses_to_its_change(text: str, change: pb.Change) -> None:
    assert read(text) == [change]


def test_several_changes_are_joined_by_and() -> None:
    assert read("remove n2 and add n6 h:1") == [*read("remove n2"), *read("add n6 h:1")]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "expected one of: add, remove"),
        ("keyspace alter carts", "write it as keyspace alter NAME [--n N]"),
        ("keyspace alter carts --n 0", "--n must be a whole number from 1 to 255, not '0'"),
        ("remvoe n2", "did you mean 'remove'?"),
        ("remove n2 and", "expected one of:"),
        ("remove", "write it as remove ID"),
        ("remove n2 n3", "write it as remove ID"),
        ("remove n2 --rack b", "unexpected --rack"),
        ("remove n2 --lost --lost", "unexpected --lost"),
        ("remove n2 --los", "unexpected --los"),
        ("remove n2 --accept-loss", "--accept-loss requires --lost"),
        ("add n6", "write it as add ID HOST:PORT"),
        ("add n6 h", "write it as host:port"),
        ("add n6 h:1 --rack", "--rack needs a value"),
        ("add n6 h:1 --weight heavy", "--weight must be a number of 0 or more, not 'heavy'"),
        ("set n2 --weight -1", "not '-1'"),
        ("set n2 --weight nan", "not 'nan'"),
        ("set n2", "write it as set ID"),
        ("recover n3", "write it as recover [--lost ID"),
        ("recover --lost ,", "--lost needs at least one node id"),
        ("transfers", "write it as transfers --pause"),
        ("transfers --pause --cancel", "write it as transfers"),
    ],
)
def test_invalid_change_error_shows_the_correct_form(text: str, words: str) -> None:
    with pytest.raises(ValueError, match=re.escape(words)):
        read(text)
