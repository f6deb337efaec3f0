"""add, remove, replace, set and plan: what is shown, asked for, and waited for."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator

import pytest

import kvclient
from kvnode.cli.changes import new_nodes, transfers
from kvnode.cli.cluster.local import LocalCluster
from kvnode.runtime.lifecycle.cluster_key import load
from kvnode.runtime.settings import config
from tests.unit.cli.changes.fakes import Moving
from tests.unit.cli.conftest import Run


@pytest.fixture
def far() -> Iterator[Moving]:
    moving = Moving()
    with moving.node:
        yield moving


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfers, "POLL_S", 0.001)
    # Fake nodes speak HTTP alone.
    monkeypatch.setattr(new_nodes, "_is_responding", lambda node: node.why_not_ready() is not None)


def test_a_plan_is_shown_and_nothing_changed(run: Run, far: Moving) -> None:
    words = "remove n2 and add n6 10.0.0.6:7001"
    status, out, said = run("plan", *words.split(), "--seeds", far.node.address)
    assert (status, said, far.asked) == (0, "", [])
    assert [line.split("\t") for line in out.splitlines()] == [
        ["node", "copies", "receives", "free after"],
        ["n1", "154 -> 154", "-", "81.0 GB"],
        ["n2", "153 -> 0", "-", "-"],
        ["n6", "0 -> 153", "12.4 GB", "66.0 GB"],
        ["153 of 768 partition replicas to move, 12.4 GB: about 8 min idle, 2 h under load"],
        ["Each receiving node needs up to 167.8 MB of additional memory"],
        ["one node may die meanwhile"],
    ]
    assert [each.WhichOneof("what") for each in far.planned[0].changes] == [
        "remove_node", "add_node",
    ]  # fmt: skip


def test_what_was_shown_is_done_and_waited_for(run: Run, far: Moving) -> None:
    where = ("--seeds", far.node.address, "--yes")
    status, out, said = run("add", "n6", "10.0.0.6:7001", "--rack", "b", *where)
    assert (status, said) == (0, "")
    assert out.splitlines()[-1].startswith("moved 1 partition replica in 0.")
    (asked,) = far.asked
    assert (asked.epoch, asked.changes[0].add_node.rack) == (1, "b")


def test_without_a_yes_nothing_is_done(
    run: Run, far: Moving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    status, out, said = run("remove", "n2", "--seeds", far.node.address)
    assert (status, "replicas to move" in out, "pass --yes" in said, far.asked) == (
        2,
        True,
        True,
        [],
    )


def test_a_plan_that_is_out_of_date_is_made_anew_and_shown(run: Run, far: Moving) -> None:
    far.stale = 1
    status, out, said = run("remove", "n2", "--yes", "--seeds", far.node.address)
    assert (status, out.count("replicas to move,"), len(far.asked)) == (0, 2, 2)
    assert said == "kvnode: the cluster has changed since that plan was made; planning again\n"


def test_detached_it_returns_once_it_is_agreed_on(run: Run, far: Moving) -> None:
    far.looks = 10**6
    status, out, _ = run("remove", "n2", "--yes", "--detach", "--seeds", far.node.address)
    assert (status, len(far.asked)) == (0, 1)
    assert out.splitlines()[-1].startswith("change accepted; `kvnode transfers --watch")


def test_joining_twice_is_joining_once(run: Run, far: Moving) -> None:
    where = ("--seeds", far.node.address, "--yes")
    assert run("add", "n1", far.node.address, *where) == (
        0, "nothing to do: the node is already a member at that address\n", "",
    )  # fmt: skip
    assert far.planned == far.asked == []


def test_what_was_cancelled_by_others_is_no_success(run: Run, far: Moving) -> None:
    far.is_forgetful = True
    status, _, said = run("add", "n6", "h:1", "--yes", "--seeds", far.node.address)
    assert (status, "it was cancelled or superseded" in said) == (1, True)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("remove", "write it as remove ID"),
        ("remove n2 and ad n6 h:1", "did you mean 'add'?"),
        ("remove n2 --lots", "unknown option --lots for remove: did you mean '--lost'?"),
        ("set n2 --weight much", "--weight must be a number"),
        ("add", "with --seeds, name the node"),
        ("replace n2 --lost", "with --seeds, name the node"),
        ("plan", "no change"),
    ],
)
def test_what_cannot_be_meant_is_wrong_usage(run: Run, far: Moving, words: str, said: str) -> None:
    status, _, told = run(*words.split(), "--seeds", far.node.address)
    assert (status, said in told, far.asked) == (2, True, [])


def test_the_next_node_of_a_local_cluster_is_made_and_started(
    run: Run, cluster: LocalCluster, fake_serve: None
) -> None:
    own = Moving(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port, looks=0)
    with own.node:
        status, out, said = run("add", "and", "add", "--yes", "--data", cluster.directory)
    assert (status, said) == (0, ""), out
    grown = LocalCluster.open(cluster.directory)
    assert {"n4", "n5"} <= set(grown.running())
    assert [each.add_node.id for each in own.asked[0].changes] == ["n4", "n5"]
    now = config.load(cluster.directory / "cluster.toml")
    assert [node.id for node in now.nodes] == ["n1", "n4", "n5"]  # as the fake node knows them


def test_a_node_that_is_not_wanted_after_all_leaves_nothing_behind(
    run: Run, cluster: LocalCluster, fake_serve: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", None)
    before = (cluster.directory / "cluster.toml").read_text()
    own = Moving(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port)
    with own.node:
        assert run("add", "--data", cluster.directory)[0] == 2
    assert (cluster.directory / "cluster.toml").read_text() == before
    assert not (cluster.directory / "n4").exists()
    assert cluster.living() == {}


@pytest.mark.parametrize(
    ("step", "outcome"),
    [
        ("plan", "nothing was changed"),
        ("change", "the change may or may not have been made"),
        ("transfers", "the nodes continue to move data"),
    ],
)
def test_an_interrupted_change_reports_how_far_it_got(run, far, monkeypatch, step, outcome):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(kvclient.Client, step, interrupt)
    status, _, said = run("remove", "n2", "--yes", "--seeds", far.node.address)
    assert (status, said.startswith(f"kvnode: interrupted: {outcome}")) == (130, True)
