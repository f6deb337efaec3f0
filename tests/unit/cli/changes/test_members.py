"""`kvnode add`, `remove`, `replace`, `set` and `plan`: their output, requests and waiting."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator

import pytest

import kvclient
from kvnode.cli import admin_rpc
from kvnode.cli.changes import new_nodes, transfers
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.errors import CommandError
from kvnode.lifecycle.cluster_key import load
from kvnode.runtime.settings import config
from kvproto import kv_pb2
from tests.support.fakes.rebalancing import RebalancingCluster
from tests.unit.cli.builders import Run


@pytest.fixture
def far() -> Iterator[RebalancingCluster]:
    moving = RebalancingCluster()
    with moving.node:
        yield moving


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfers, "POLL_S", 0.001)
    # Fake nodes serve only HTTP.
    monkeypatch.setattr(new_nodes, "_is_responding", lambda node: node.why_not_ready() is not None)


def test_plan_prints_the_plan_and_changes_nothing(run: Run, far: RebalancingCluster) -> None:
    words = "remove n2 and add n6 10.0.0.6:7001"
    status, out, output = run("plan", *words.split(), "--seeds", far.node.address)
    assert (status, output, far.asked) == (0, "", [])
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


def test_add_applies_the_plan_and_waits_for_rebalancing(run: Run, far: RebalancingCluster) -> None:
    where = ("--seeds", far.node.address, "--yes")
    status, out, output = run("add", "n6", "10.0.0.6:7001", "--rack", "b", *where)
    assert (status, output) == (0, "")
    assert out.splitlines()[-1].startswith("moved 1 partition replica in 0.")
    (requested,) = far.asked
    assert (requested.epoch, requested.changes[0].add_node.rack) == (1, "b")


def test_remove_changes_nothing_without_confirmation(
    run: Run, far: RebalancingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    status, out, output = run("remove", "n2", "--seeds", far.node.address)
    assert (status, "replicas to move" in out, "pass --yes" in output, far.asked) == (
        2,
        True,
        True,
        [],
    )


def test_a_stale_plan_is_recomputed_and_shown_again(run: Run, far: RebalancingCluster) -> None:
    far.stale = 1
    status, out, output = run("remove", "n2", "--yes", "--seeds", far.node.address)
    assert (status, out.count("replicas to move,"), len(far.asked)) == (0, 2, 2)
    assert out.endswith("\nremoved n2\n")
    assert output == "kvnode: the cluster has changed since that plan was made; planning again\n"


def test_detach_returns_as_soon_as_the_change_is_accepted(
    run: Run, far: RebalancingCluster
) -> None:
    far.looks = 10**6
    status, out, _ = run("remove", "n2", "--yes", "--detach", "--seeds", far.node.address)
    assert (status, len(far.asked)) == (0, 1)
    assert out.splitlines()[-1].startswith("change accepted; `kvnode transfers --watch")


def test_adding_an_existing_member_does_nothing(run: Run, far: RebalancingCluster) -> None:
    where = ("--seeds", far.node.address, "--yes")
    assert run("add", "n1", far.node.address, *where) == (
        0, "nothing to do: the node is already a member at that address\n", "",
    )  # fmt: skip
    assert far.planned == far.asked == []


def test_add_fails_if_the_change_is_cancelled_while_it_waits(
    run: Run, far: RebalancingCluster
) -> None:
    far.is_forgetful = True
    status, _, output = run("add", "n6", "h:1", "--yes", "--seeds", far.node.address)
    assert (status, "it was cancelled or superseded" in output) == (1, True)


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
def test_a_malformed_change_is_a_usage_error(
    run: Run, far: RebalancingCluster, words: str, said: str
) -> None:
    status, _, reported = run(*words.split(), "--seeds", far.node.address)
    assert (status, said in reported, far.asked) == (2, True, [])


@pytest.mark.slow
def test_add_without_an_id_creates_and_starts_a_local_node(
    run: Run, cluster: LocalCluster, fake_serve: None
) -> None:
    own = RebalancingCluster(
        load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port, looks=0
    )
    with own.node:
        status, out, output = run("add", "and", "add", "--yes", "--data", cluster.directory)
    assert (status, output) == (0, ""), out
    grown = LocalCluster.open(cluster.directory)
    assert {"n4", "n5"} <= set(grown.running())
    assert [each.add_node.id for each in own.asked[0].changes] == ["n4", "n5"]
    now = config.load(cluster.directory / "cluster.toml")
    # These are the members of the fake cluster.
    assert [node.id for node in now.nodes] == ["n1", "n4", "n5"]


def test_an_unconfirmed_add_removes_the_new_node_and_its_files(
    run: Run, cluster: LocalCluster, fake_serve: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", None)
    before = (cluster.directory / "cluster.toml").read_text()
    own = RebalancingCluster(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port)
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
    status, _, output = run("remove", "n2", "--yes", "--seeds", far.node.address)
    assert (status, output.startswith(f"kvnode: interrupted: {outcome}")) == (130, True)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("remove n2", "with --lost, or replace it with `kvnode replace n2 NEW HOST:PORT --lost`"),
        ("plan remove n2", "`kvnode replace n2 NEW HOST:PORT --lost`"),
        ("replace n2 n3 h:1", "run the command with --lost"),
        ("remove n2 --lost", ""),
        ("remove n1", ""),
    ],
)
def test_a_refused_removal_of_a_dead_node_suggests_lost_or_replace(
    run, far, monkeypatch, base_port, words, advice
):
    def refuse(*_, **__):
        raise kvclient.InvalidRequest("refused")

    dead = kv_pb2.Member(id="n2", number=2, address=f"127.0.0.1:{base_port}", weight=1.0)
    far.node.topology.members.append(dead)
    monkeypatch.setattr(kvclient.Client, "plan", refuse)

    status, _, error = run(*words.split(), "--seeds", far.node.address)

    assert (status, far.asked) == (2, [])
    if advice:
        assert error.startswith("kvnode: refused. n2 is not responding. If it is permanently gone")
        assert error.endswith(f"{advice}\n")
    else:
        assert error == "kvnode: refused\n"


@pytest.mark.parametrize(
    ("words", "is_noted"),
    [("--address {new}", True), ("--address {own}", False), ("--weight 2", False)],
)
def test_a_new_address_comes_with_the_steps_to_take_on_the_node(
    run, far, base_port, words, is_noted
):
    own, new = (f"127.0.0.1:{base_port + at}" for at in range(2))
    far.node.topology.members.add(id="n2", number=2, address=own, weight=1.0)
    flags = words.format(own=own, new=new).split()

    status, out, error = run("set", "n2", *flags, "--yes", "--seeds", far.node.address)

    assert (status, len(far.asked), "cluster.toml" in out) == (0, 1, False)
    for step in ("its own cluster.toml", "restarted", "new certificate"):
        assert (step in error) is is_noted


def test_an_address_at_which_the_node_already_responds_needs_no_steps(run, far):
    alias = far.node.address.replace("127.0.0.1", "localhost")
    status, _, error = run("plan", "set", "n1", "--address", alias, "--seeds", far.node.address)
    assert (status, error) == (0, "")


@pytest.mark.parametrize(
    ("words", "responder", "is_warned"),
    [
        ("remove n1 --lost", "n1", True),
        ("replace n1 n5 h:1 --lost", "n1", True),
        ("remove n1", "n1", False),
        ("remove n1 --lost", "n9", False),
        ("remove n2 --lost", "n1", False),
    ],
)
def test_declaring_a_running_node_lost_is_warned_about(
    run, far, base_port, words, responder, is_warned
):
    dead = kv_pb2.Member(id="n2", number=2, address=f"127.0.0.1:{base_port}", weight=1.0)
    far.node.topology.members.append(dead)
    far.node.status.node = responder

    status, out, error = run("plan", *words.split(), "--seeds", far.node.address)

    assert (status, "--lost" in out) == (0, False)
    assert error.startswith("kvnode: n1 is up, but --lost") if is_warned else error == ""


@pytest.mark.parametrize("flags", [[], ["--lost"]])
def test_the_advice_for_removing_a_stalled_node_is_not_circular(run, far, flags):
    far.node.status.state, far.node.status.why = "refusing", "a disk sync does not complete"

    status, _, error = run("plan", "remove", "n1", *flags, "--seeds", far.node.address)

    assert (status, "Leave out --lost" in error) == (0, False)
    assert "n1 is not accepting requests (a disk sync does not complete)" in error
    assert ("will be lost" if flags else "run the command with --lost") in error


def test_a_lost_node_that_rejects_the_credentials_can_be_removed(run, far, monkeypatch):
    def reject(addresses):
        if addresses:
            raise CommandError("the certificate has expired")
        return {}

    monkeypatch.setattr(admin_rpc, "statuses", reject)
    status, _, error = run("plan", "remove", "n1", "--lost", "--seeds", far.node.address)
    assert (status, error) == (0, "")


@pytest.mark.parametrize("words", ["set n1 --weight 0", "set n1 --rack b", "add n7 {free}"])
@pytest.mark.parametrize("looks", [0, 5], ids=["before the first poll", "later"])
def test_a_change_fails_if_a_cancellation_leaves_its_replicas_behind(
    run, far, base_port, words, looks
):
    words = words.format(free=f"127.0.0.1:{base_port + 1}")
    far.node.topology.members.add(
        id="n6", number=6, address=f"127.0.0.1:{base_port}", state="joined"
    )
    far.looks, far.misplaced = looks, 192

    status, out, error = run(*words.split(), "--yes", "--seeds", far.node.address)

    assert (status, "192 partition replicas did not move" in error) == (1, True)
    assert ("moved 0 of 1 partition replica" in out) is bool(looks)
    assert "moved 1" not in out


def test_set_fails_if_another_change_supersedes_it(run, far):
    far.is_forgetful = True
    status, _, error = run("set", "n1", "--weight", "2", "--yes", "--seeds", far.node.address)
    assert (status, "n1 has weight = 1.0 instead of 2.0" in error) == (1, True)
