"""Conflicts on real nodes are settled, and stay in the conflict log after all nodes are killed."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import kvclient
import kvclient.testing
from tests.support.processes.nodes import Nodes, until

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_BRISK = "\n[limits]\nsettle_after_ms = 300\nexchange_interval_ms = 500\n"
_WITHIN_S = 60.0


def tear(db: kvclient.Client, key: str) -> None:
    """Create a conflict by writing two concurrent values."""
    base = db.put(key, b"base").context
    for value in (b"left", b"right"):
        db.put(key, value, context=base)


def settled(db: kvclient.Client, *keys: str) -> list[kvclient.Conflict]:
    wanted = {key.encode() for key in keys}
    found = [one for one in db.conflicts(state="settled") if one.key in wanted]
    return found if len(found) == len(wanted) else []


def walks(nodes: Nodes) -> list[float]:
    """Return how many passes over its open conflicts each running node has made."""
    return [nodes.metric(name, "conflict_walks") for name in ("n1", "n2")]


def shown(nodes: Nodes) -> list[list[str]]:
    """Return the rows that `kvnode conflicts` prints, without the header."""
    process = nodes.command("conflicts", "--seeds", nodes.seeds)
    output, _ = process.communicate(timeout=20)
    assert process.returncode == 0, output
    return [line.split("\t") for line in output.splitlines()[1:]]


def test_conflict_is_settled_and_still_listed_after_all_nodes_restart(cluster: Cluster) -> None:
    nodes = cluster(settings=_BRISK)
    with nodes.client() as db:
        for key in ("one", "two"):
            tear(db, key)
        assert db.get("one") == b"right"
        until(lambda: len(settled(db, "one", "two")) == 2, within_s=_WITHIN_S)
        for found in settled(db, "one", "two"):
            assert [one.value for one in found.siblings] == [b"left"]
            assert found.winner is not None
            assert (found.winner.value, found.rule[:10]) == (b"right", "most votes")
        until(lambda: not db.conflicts(state="open"), within_s=_WITHIN_S)
        assert [db.get(key) for key in ("one", "two")] == [b"right"] * 2
        statuses = [each for each in db.status().values() if each is not None]
        assert [each.open_conflicts for each in statuses] == [0, 0, 0]
    nodes.kill()
    nodes.start()
    nodes.wait_linked()
    rows = shown(nodes)
    assert [(row[1], row[5].split(":")[0], row[6]) for row in rows] == [
        ("one", "won", "right"),
        ("one", "lost", "left"),
        ("two", "won", "right"),
        ("two", "lost", "left"),
    ]


def test_conflict_is_not_settled_while_a_replica_is_down(cluster: Cluster) -> None:
    nodes = cluster(settings=_BRISK)
    nodes.kill("n3")
    with nodes.client("n1", "n2") as db:
        tear(db, "k")
        assert db.get("k") == b"right"
        # Two passes over the open conflicts are enough to settle any that can be settled.
        before = walks(nodes)
        until(lambda: min(walks(nodes)) > max(before) + 4, within_s=_WITHIN_S)
        assert {one.key for one in db.conflicts(state="open")} == {b"k"}
        assert settled(db, "k") == []
        nodes.start("n3")
        until(lambda: len(settled(db, "k")) == 1, within_s=_WITHIN_S)
        assert db.get("k") == b"right"


@pytest.mark.long
def test_conflict_log_entries_survive_the_removal_of_their_node() -> None:
    single = "[keyspace.single]\nn = 1\nr = 1\nw = 1\n"
    keys = [f"k{number}" for number in range(64)]
    with kvclient.testing.Cluster(4, settings=single + _BRISK) as nodes, nodes.client() as db:
        space = db.keyspace("single")
        for key in keys:
            tear(space, key)
        until(lambda: settled(db, *keys), within_s=_WITHIN_S)
        assert nodes.metric("n4", "conflict_log_entries") > 0
        nodes.change("remove n4")
        assert nodes.running == ("n1", "n2", "n3")
        assert [[one.value for one in found.siblings] for found in settled(db, *keys)] == [
            [b"left"]
        ] * len(keys)
