"""`kvnode conflicts`: merging the open and settled conflicts that all nodes report."""

from __future__ import annotations

import pytest

from kvnode.browser.listings import conflict_row
from kvnode.cli.data.resolution import VOTES_NOTE
from kvnode.core.replica.sibling_limit import CROWDED_OUT
from kvproto import kv_pb2
from kvproto.formats.mergeable import mergeable_id
from tests.support.fakes.admin_service import FakeNode
from tests.support.processes.nodes import free_base
from tests.unit.cli.builders import STAMP, OnTerminal, Run, topology

SETTLED_MS = 1_700_000_000_000
MERGEABLE = mergeable_id(bytes(16))


def conflict(keyspace: str, key: bytes, *dots: int, votes: str = "") -> kv_pb2.Conflict:
    """Return a conflict whose values are named after their dots. `votes` is like "n1=0 n2=1"."""
    siblings = [
        kv_pb2.Sibling(actor=7, counter=dot, timestamp=STAMP, value=b"v%d" % dot, won=dot == 1)
        for dot in dots
    ]
    pairs = (vote.split("=") for vote in votes.split())
    cast = [kv_pb2.Vote(node=node, sibling=int(index)) for node, index in pairs]
    return kv_pb2.Conflict(keyspace=keyspace, key=key, siblings=siblings, votes=cast)


def test_conflicts_of_all_nodes_and_pages_are_listed_once(run: Run) -> None:
    first = [conflict("default", b"b\x1b", 1, 2, votes="n1=0"), conflict("x", b"a", 1, 2)]
    second = [conflict("default", b"b\x1b", 1, 2, votes="n2=0"), conflict("a", b"z", 1)]
    with FakeNode(conflicts=first) as one, FakeNode(conflicts=second) as two:
        one.topology = topology(one.address, two.address)
        one.topology.keyspaces.add(name="x")
        code, out, _ = run("conflicts", "--seeds", one.address)
        only = run("conflicts", "--seeds", one.address, "--keyspace", "x")[1]
    assert code == 0
    rows = [line.split("\t") for line in out.splitlines()[1:]]
    assert [row[:2] for row in rows] == [
        ["a", "z"], ["default", "b\\x1b"], ["default", "b\\x1b"], ["x", "a"], ["x", "a"],
    ]  # fmt: skip
    assert rows[1][2:] == [
        "0000000000000007:1", "2023-11-14 22:13:20.000Z", "2", "leads", "v1", "-",
    ]  # fmt: skip
    assert len(only.splitlines()) == 3


def test_conflicts_reports_an_unknown_keyspace(run: Run) -> None:
    with FakeNode() as node:
        node.topology = topology(node.address)
        reported = run("conflicts", "--seeds", node.address, "--keyspace", "nope")
    assert reported == (1, "", "kvnode: keyspace 'nope' does not exist\n")


def test_conflicts_names_a_node_that_did_not_respond(run: Run) -> None:
    with FakeNode(conflicts=[conflict("x", b"a", 1, 2)]) as node:
        node.topology = topology(node.address, f"127.0.0.1:{free_base(1)}")
        code, out, output = run("conflicts", "--seeds", node.address)
    assert code == 1
    assert len(out.splitlines()) == 3
    assert output == "kvnode: the list may be incomplete: no response from n2\n"


def settled(key: bytes, lost: int, *, ms: int = SETTLED_MS, won: int = 1) -> kv_pb2.Conflict:
    found = conflict("x", key, lost, votes=f"n{lost}=0")
    found.siblings[0].won = False
    found.settled_ms, found.rule, found.winner_held = ms, "most votes: 2 to 1", True
    value = b"v%d" % won
    winner = kv_pb2.Sibling(actor=7, counter=won, timestamp=STAMP, value=value, won=True)
    found.winner.CopyFrom(winner)
    return found


def test_a_settled_conflict_is_shown_after_the_open_ones_with_rule_losers_and_time(
    run: Run,
) -> None:
    listed = [conflict("x", b"z", 1, 2), settled(b"a", 8), settled(b"a", 9)]
    with FakeNode(conflicts=listed) as one, FakeNode(conflicts=listed[1:]) as two:
        one.topology = topology(one.address, two.address)
        code, out, _ = run("conflicts", "--seeds", one.address)
    assert code == 0
    rows = [line.split("\t") for line in out.splitlines()[1:]]
    assert [row[1] for row in rows] == ["z", "z", "a", "a", "a"]
    instant = "2023-11-14 22:13:20.000Z"
    dot = "0000000000000007:"
    assert rows[2:] == [
        ["x", "a", f"{dot}1", instant, "-", "won: most votes: 2 to 1", "v1", instant],
        ["x", "a", f"{dot}8", instant, "1", "lost", "v8", instant],
        ["x", "a", f"{dot}9", instant, "1", "lost", "v9", instant],
    ]


def test_a_terminal_shows_the_rule_in_plain_words_and_explains_votes(
    run: Run, on_terminal: OnTerminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    crowded = settled(b"a", 8)
    crowded.rule = CROWDED_OUT
    with FakeNode(conflicts=[conflict("x", b"z", 1, 2), crowded]) as node:
        node.topology = topology(node.address)
        shown = on_terminal()
        monkeypatch.setenv("COLUMNS", "200")
        assert run("conflicts", "--seeds", node.address)[0] == 0
    text = shown()
    assert "winning so far" in text
    assert "won: newer, and the key had too many siblings to keep them all" in text
    assert text.endswith(f"{VOTES_NOTE}\n1 conflict unresolved (open), 1 resolved (settled)\n")


def test_the_state_option_is_validated_and_sent_to_the_nodes(run: Run) -> None:
    with FakeNode(conflicts=[settled(b"a", 8)]) as node:
        node.topology = topology(node.address)
        code, _, _ = run("conflicts", "--seeds", node.address, "--state", "settled")
        refused = run("conflicts", "--seeds", node.address, "--state", "closed")[0]
    assert (code, refused) == (0, 2)
    assert node.states == ["settled"]


@pytest.mark.parametrize(
    ("resolve", "second", "expected"),
    [
        ("majority", {}, ["leads", "-"]),
        ("siblings", {}, ["awaits merge"] * 2),
        ("newest", {"write_id": MERGEABLE}, ["awaits merge"] * 2),
        ("newest", {"write_id": MERGEABLE, "tombstone": True}, ["awaits merge"] * 2),
        ("newest", {"write_id": MERGEABLE, "tombstone": True, "expires_ms": 9}, ["leads", "-"]),
        ("siblings", {"value": b"v1"}, ["same value"] * 2),
        ("majority", {"timestamp": STAMP - (10_001 << 16)}, ["leads", "too old for votes"]),
        ("newest", {"timestamp": STAMP - (10_001 << 16)}, ["leads", "-"]),
    ],
)
def test_a_winner_is_named_only_if_the_other_siblings_lose(run, resolve, second, expected):
    found = conflict("x", b"a", 1, 2)
    found.collection = b"room"
    found.siblings[1].MergeFrom(kv_pb2.Sibling(**second))
    with FakeNode(conflicts=[found]) as node:
        node.topology = topology(node.address)
        node.topology.keyspaces.add(name="x", resolve=resolve)
        rows = [
            row.split("\t") for row in run("conflicts", "--seeds", node.address)[1].splitlines()
        ]
    assert [(row[1], row[5]) for row in rows[1:]] == [("a in room", each) for each in expected]
    in_browser = conflict_row(found, resolve)
    assert bool(in_browser["losers"]) is ("leads" in expected)
    assert in_browser["awaits_merge"] is ("awaits merge" in expected)


def test_siblings_that_a_delete_hides_do_not_await_a_merge():
    found = conflict("x", b"a", 1, 2)
    found.siblings[0].tombstone = True
    in_browser = conflict_row(found, "siblings")
    assert in_browser["losers"]
    assert not in_browser["awaits_merge"]


def test_the_totals_cover_only_what_was_fetched(run, on_terminal):
    with FakeNode(conflicts=[settled(b"%d" % key, 8) for key in range(5)]) as node:
        node.topology = topology(node.address)
        shown = on_terminal()
        error = run("conflicts", "--seeds", node.address, "--state=settled", "--limit=1")[2]
    assert shown().endswith("\nat least 3 conflicts resolved (settled)\n")
    assert "raise --limit" in error
