"""kvclient.testing on real nodes: each method has the effect that it documents."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvclient
from kvclient.testing import Cluster, KitError
from kvclient.testing.checks import Kind
from kvclient.testing.drive import READER
from kvclient.testing.history import Recorder
from kvclient.testing.links import Links
from kvclient.testing.process import command_found
from kvclient.testing.run import run
from kvclient.testing.schedule import Fault
from kvclient.testing.shapes import Flow, flows_between
from kvclient.testing.workloads import KEYSPACES, WORKLOADS, Load, Tally
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

WITHIN_S = 60.0
TIMEOUT_S = 10.0


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(3, directory=tmp_path_factory.mktemp("kit"), settings=KEYSPACES) as cluster:
        yield cluster


@pytest.fixture
def kit(shared: Cluster) -> Iterator[Cluster]:
    """Provide the shared cluster, and undo all injected faults afterwards."""
    yield shared
    shared.resume()
    shared.heal()
    for flow in flows_between(shared.ids):
        shared.slow(flow, 0)
    for name in shared.ids:
        shared.slow(name, 0)
        shared.skew(name, 0)
        shared.slow_disk(name, 0)
    shared.start()
    shared.wait_linked()


def peers_up(db: kvclient.Client, node: str) -> set[str]:
    """Return the peers that a node reports as up."""
    status = db.status(timeout=2.0)[node]
    return set() if status is None else {p for p, s in status.peers.items() if s == "up"}


def test_kill_and_start_wait_until_they_have_taken_effect(kit: Cluster) -> None:
    pid = kit.pid("n2")
    assert pid is not None
    with kit.client() as db:
        db.put("k", b"before")
        kit.kill("n2")
        assert kit.running == ("n1", "n3")
        assert not Path(f"/proc/{pid}").exists()
        db.put("k", b"while it was dead")
        kit.start("n2")
        assert kit.pid("n2") not in (None, pid)
        assert db.get("k") == b"while it was dead"


def test_users_of_one_client_have_sessions_of_their_own(kit: Cluster) -> None:
    with kit.client() as db:
        ada, bob = db.start_session(), db.start_session()
        for number in range(20):
            ada.put("k", b"ada %d" % number)
            assert ada.get("k") == b"ada %d" % number
            bob.put("k", b"bob %d" % number)
            assert bob.get("k") == b"bob %d" % number
        kit.kill("n1")
        again = db.start_session(bob.session.export())
        assert again.get("k") == b"bob 19"
        assert ada.get("k") == b"bob 19"


def test_a_paused_node_answers_nothing_and_a_resumed_one_does(kit: Cluster) -> None:
    with kvclient.Client(kit.node("n3").address, session=False) as db:
        kit.pause("n3")
        assert db.status(timeout=0.3)["n3"] is None
        kit.resume("n3")
        assert db.status(timeout=TIMEOUT_S)["n3"] is not None


def test_metric_returns_a_value_and_raises_for_unknown_name_or_dead_node(kit: Cluster) -> None:
    assert kit.metric("n1", "operations") >= 0
    with pytest.raises(KitError, match="no metric 'luck'"):
        kit.metric("n1", "luck")
    kit.kill("n2")
    with pytest.raises(KitError, match="n2 does not answer"):
        kit.metric("n2", "operations")


def test_isolate_disconnects_a_node_and_heal_reconnects_it(kit: Cluster) -> None:
    with kit.client() as db:
        kit.isolate("n1")
        until(lambda: not peers_up(db, "n1"), within_s=WITHIN_S, what="the isolation")
        until(lambda: peers_up(db, "n2") == {"n3"}, within_s=WITHIN_S, what="its other side")
        assert db.status(timeout=60)["n1"] is not None  # Clients can still reach it.
        kit.heal()
        kit.wait_linked(WITHIN_S)


def test_a_one_way_cut_stalls_what_one_node_sends_to_another(kit: Cluster) -> None:
    kit.cut("n1", "n2")
    with kvclient.Client(kit.node("n1").address, session=False) as db:
        result = db.put("k", b"v", timeout=TIMEOUT_S)
    assert set(result.acked_by) == {"n1", "n3"}


def test_a_slow_network_delays_every_hop(kit: Cluster) -> None:
    kit.slow("n3", 80)
    assert seconds_of_a_put(kit, w=3) >= 0.16
    kit.slow("n3", 0)
    kit.slow(("n1", "n3"), 80)
    kit.slow(("n2", "n3"), 80)
    assert seconds_of_a_put(kit, w=3) >= 0.08


def test_link_gets_the_longest_applicable_delay_until_that_is_removed(
    kit: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested: list[dict[Flow, float]] = []
    monkeypatch.setattr(Links, "slow", lambda _, delays_ms: requested.append(delays_ms))
    kit.slow("n2", 80)
    kit.slow("n1", 50)
    kit.slow(("n3", "n1"), 90)
    assert [requested[-1][flow] for flow in (("n1", "n2"), ("n1", "n3"), ("n3", "n1"))] == [
        80,
        50,
        90,
    ]
    kit.slow("n2", 0)
    kit.slow(("n3", "n1"), 0)
    assert {flow for flow, ms in requested[-1].items() if ms} == {
        flow for flow in flows_between(kit.ids) if "n1" in flow
    }
    assert {*requested[-1].values()} == {0, 50}


def test_a_slow_disk_delays_an_acknowledgement(kit: Cluster) -> None:
    kit.slow_disk("n3", 200)
    kit.slow_disk("n1", 200)
    until(lambda: "sync_delay_ms=200" in kit.log("n1") + kit.log("n3"), within_s=WITHIN_S)
    assert seconds_of_a_put(kit, w=3) >= 0.2


def seconds_of_a_put(kit: Cluster, *, w: int) -> float:
    with kit.client() as db:
        db.status()  # Connect before the timing starts.
        began = time.monotonic()
        db.put("slow", b"v", w=w, timeout=TIMEOUT_S)
        return time.monotonic() - began


@pytest.mark.parametrize("skew_ms", [-5_000, 30_000])
def test_skew_offsets_a_nodes_clock_by_the_given_amount(kit: Cluster, skew_ms: int) -> None:
    with kit.client() as db:
        kit.skew("n2", skew_ms)
        until(lambda: abs(offset_ms(db) - skew_ms) < 2_000, within_s=WITHIN_S, what="the offset")
        kit.skew("n2", 0)
        until(lambda: abs(offset_ms(db)) < 2_000, within_s=WITHIN_S, what="its end")


def offset_ms(db: kvclient.Client) -> float:
    status = db.status(timeout=60)["n2"]
    assert status is not None
    return status.wall_ms - time.time() * 1_000


@pytest.mark.long
def test_all_workloads_pass_under_faults_and_the_tally_matches_the_history(
    kit: Cluster,
) -> None:
    load = Load(workloads=tuple(WORKLOADS), seconds=2.5, rate=300, workers=20, timeout_s=TIMEOUT_S)
    faults = [
        Fault(at_s=0.3, kind="cut", nodes=("n3", "n1"), for_s=0.5),
        Fault(at_s=0.9, kind="kill", nodes=("n2",), for_s=60),
    ]
    with kit.client(timeout=WITHIN_S) as db:
        db.get_latest("first")  # The first conditional call changes the topology, before any fault.
    recorder, tally = Recorder(), Tally()
    outcome = asyncio.run(run(kit, load, faults, recorder, tally=tally))
    found = [f for f in outcome.verdict.findings if f.kind is not Kind.RESURFACED]
    assert (
        found == []
    )  # A version of a retried put may reappear: see the limits in docs/internals/write-path.md.
    assert outcome.converge_s is not None
    assert outcome.faults == tuple(faults)
    assert outcome.verdict.failed == 0, outcome.verdict.errors
    assert outcome.verdict.operations == tally.done > 0
    assert outcome.verdict.linearizable > 0
    assert outcome.verdict.worst_ms == tally.worst_ms
    assert (kit.running, outcome.verdict.unread) == (kit.ids, 0)


def test_unconverged_cluster_is_read_and_not_reported_as_having_lost_data(
    kit: Cluster,
) -> None:
    load, recorder = Load(workloads=("set",), seconds=0.3, rate=100, workers=4), Recorder()
    late = Fault(at_s=9, kind="halves")
    outcome = asyncio.run(run(kit, load, [late], recorder, converge_timeout_s=0.0))
    assert (outcome.faults, outcome.missed) == ((), (late,))
    assert (outcome.converge_s, outcome.verdict.unread) == (None, None)
    assert outcome.verdict.is_sound
    assert not outcome.is_sound
    written = {op.key for op in recorder.history.ops if op.f == "put"}
    assert {op.key for op in recorder.history.ops if op.worker == READER} == written


def test_run_fails_with_the_log_tail_of_a_crashed_node(kit: Cluster) -> None:
    pid = kit.pid("n2")
    assert pid is not None
    os.kill(pid, signal.SIGABRT)
    until(lambda: kit.pid("n2") is None, what="its end")
    load = Load(seconds=0.1, rate=100, workers=2, timeout_s=TIMEOUT_S)
    with pytest.raises(KitError, match=r"n2 died \(-6\): (.|\n)* INFO "):
        asyncio.run(run(kit, load, [], Recorder()))


def test_wrong_names_are_refused_before_anything_happens(kit: Cluster) -> None:
    with pytest.raises(KitError, match="unknown node 'n9'; the nodes are: n1, n2, n3"):
        kit.kill("n9")
    with pytest.raises(KitError, match="unknown node 'n9'"):
        kit.cut("n1", "n9")
    with pytest.raises(ValueError, match="ring"):
        kit.partition("circle")
    with pytest.raises(KitError, match="is already running"):
        kit.start("n1")
    assert kit.running == kit.ids


def test_a_wiped_node_comes_back_empty_and_its_log_stays() -> None:
    with Cluster(3, links=False) as kit, kit.client() as db:
        db.put("k", b"v", w=3)
        kit.wipe("n1")
        assert kit.running == ("n2", "n3")
        assert {path.name.partition(".log")[0] for path in kit.node("n1").folder.iterdir()} == {
            "node"
        }
        kit.start("n1")
        status = db.status(timeout=60)["n1"]
        assert status is not None
        assert status.state in ("unproven", "up")  # until it has what the others have
        assert db.get("k") == b"v"


def test_cluster_removes_its_processes_and_files_after_an_exception() -> None:
    made: list[Cluster] = []

    class OwnError(Exception): ...

    with pytest.raises(OwnError), Cluster(1, links=False) as cluster:
        made.append(cluster)
        pid, folder = cluster.pid("n1"), cluster.directory
        with pytest.raises(KitError, match="links=False"):
            cluster.heal()
        raise OwnError
    assert not folder.exists()
    assert not Path(f"/proc/{pid}").exists()


def test_cluster_whose_nodes_fail_to_start_raises_their_error(tmp_path: Path) -> None:
    cluster = Cluster(2, directory=tmp_path, settings="[limits]\nnonsense = 1\n")
    with pytest.raises(KitError, match="nonsense"), cluster:
        pytest.fail("it cannot have started")
    assert cluster.running == ()
    assert (tmp_path / "cluster.toml").exists()  # A directory given by the caller is kept.


def test_commands_accept_the_directory_while_a_node_is_down(kit: Cluster) -> None:
    kit.kill("n2")
    command = [*command_found(), "put", "by-command", "v", "--data", str(kit.directory)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_only_nodes_that_died_by_themselves_cause_warnings_even_after_a_restart() -> None:
    with pytest.warns(RuntimeWarning) as caught, Cluster(1) as cluster:  # noqa: PT031
        cluster.kill("n1")
        for _ in range(2):
            cluster.start("n1")
            os.kill(cluster.pid("n1"), signal.SIGKILL)
            until(lambda: not cluster.running, what="its end")
        log = cluster.log("n1")
    assert [str(each.message)[:12] for each in caught] == ["n1 died (-9)"] * 2
    assert str(caught[1].message).endswith(log[-100:])


@pytest.mark.parametrize("call", [Cluster.start, Cluster.client, lambda new: new.kill("n1")])
def test_a_cluster_that_is_not_open_points_to_open(call) -> None:
    with pytest.raises(KitError, match=r"open\(\)"):
        call(Cluster(3))
