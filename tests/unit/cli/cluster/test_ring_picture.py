"""The picture and table that `kvnode ring` prints."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvclient._admin.transfers import Transfer, Transfers
from kvnode.cli.cluster.ring_picture import Ring, drawn, ring_of, show
from kvproto import kv_pb2
from tests.unit.cli.builders import OnTerminal

QUARTERS = Ring(
    name="c",
    epoch=4,
    nodes=("n1", "n2"),
    n=2,
    owners=(("n1", "n2"), ("n2", "n1"), ("n1", "n2"), ("n2", "n1")),
)
MARKS = {"n1": "1", "n2": "2"}


def test_the_default_keyspaces_owners_are_taken_in_order() -> None:
    known = kv_pb2.Topology(
        name="c",
        epoch=4,
        partitions=2,
        members=[kv_pb2.Member(id=f"n{i}", number=i) for i in (1, 2, 5)],
        keyspaces=[kv_pb2.Keyspace(name="x", n=3), kv_pb2.Keyspace(name="default", n=2)],
        walk_length=3,
        walk=[5, 1, 2, 2, 5, 1],
    )
    assert ring_of(known) == Ring(
        name="c", epoch=4, nodes=("n1", "n2", "n5"), n=2, owners=(("n5", "n1"), ("n2", "n5"))
    )


def test_the_outer_circle_shows_first_replicas_clockwise() -> None:
    lines = [line.ljust(41) for line in drawn(QUARTERS, MARKS)]
    corners = [lines[y][x] for y, x in ((3, 34), (17, 34), (17, 6), (3, 6))]
    assert corners == ["1", "2", "1", "2"]
    inner = [lines[y][x] for y, x in ((4, 31), (16, 31), (16, 9), (4, 9))]
    assert inner == ["2", "1", "2", "1"]


def test_moving_partitions_are_marked_and_counted(
    capsys: pytest.CaptureFixture[str],
) -> None:
    moving = Transfer(0, "filling", ("n1", "n2"), ("n3", "n2"), ("n3",))
    ring = replace(QUARTERS, nodes=("n1", "n2", "n3"), transfers=Transfers(partitions=(moving,)))
    lines = [line.ljust(49) for line in drawn(ring, MARKS)]
    assert len(lines) == 25
    above, below = (set("".join(row[24:] for row in part)) for part in (lines[:12], lines[13:]))
    assert ("*" in above, "*" in below) == (True, False)
    show(ring)
    out = capsys.readouterr().out
    assert "* marks partitions that are moving or waiting to move. 1 partition moving\n" in out
    header, *rows = (line.split("\t") for line in out.splitlines()[-4:])
    assert header[2:5] == ["first owner", "any owner", "then"]
    assert [row[3:5] for row in rows] == [["4", "3"], ["4", "4"], ["0", "1"]]


def test_adjacent_circles_are_separated_by_a_gap() -> None:
    column = [line.ljust(41)[20] for line in drawn(QUARTERS, MARKS)]
    assert "".join(column) == "1 2               2 1"


def test_shares_count_every_partition(capsys: pytest.CaptureFixture[str]) -> None:
    show(QUARTERS)
    out = capsys.readouterr().out
    assert out.startswith("cluster c · epoch 4 · 4 partitions · n = 2\n")
    assert "\x1b" not in out
    assert out.splitlines()[-3:] == [
        "mark\tnode\tfirst owner\tany owner\tof all keys\tshare",
        f"1\tn1\t2\t4\t100.0%\t{'█' * 30}",
        f"2\tn2\t2\t4\t100.0%\t{'█' * 30}",
    ]


def test_node_marks_are_coloured_on_a_terminal(on_terminal: OnTerminal) -> None:
    shown = on_terminal()
    show(QUARTERS)
    assert "\x1b[96m1" in shown()
