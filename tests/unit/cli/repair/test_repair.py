"""`kvnode repair`: starting, watching and cancelling a repair, and its final report."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from kvnode.cli import admin_rpc
from kvnode.cli.repair import repair
from kvnode.cli.repair.repair import Lines, RepairProgress
from kvproto import kv_pb2
from tests.support.fakes.admin_service import FakeNode
from tests.support.processes.nodes import free_base
from tests.unit.cli.builders import OnTerminal, Run, topology


def line(partition: int, peer: str, state: str, differing: int = 0) -> kv_pb2.RepairLine:
    mended = differing if state == "done" else 0
    return kv_pb2.RepairLine(
        partition=partition, peer=peer, state=state, differing=differing, mended=mended
    )


def response(state: str, *lines: kv_pb2.RepairLine) -> kv_pb2.Repair:
    return kv_pb2.Repair(state=state, lines=lines)


class FakeRepair:
    """Scripted repair responses of one node, one per request. The last one repeats."""

    def __init__(self, *looks: kv_pb2.Repair) -> None:
        self.looks = list(looks)
        self.asked: list[str] = []
        self.partitions: list[int] = []

    def more(self) -> dict[str, Callable[[bytes], kv_pb2.Repair]]:
        return {"StartRepair": self._start, "GetRepair": self._get, "CancelRepair": self._cancel}

    def _start(self, data: bytes) -> kv_pb2.Repair:
        self.asked.append("start")
        self.partitions = list(kv_pb2.StartRepairRequest.FromString(data).partitions)
        return self._next()

    def _get(self, _: bytes) -> kv_pb2.Repair:
        self.asked.append("get")
        return self._next()

    def _cancel(self, _: bytes) -> kv_pb2.Repair:
        self.asked.append("cancel")
        return self._next()

    def _next(self) -> kv_pb2.Repair:
        return self.looks.pop(0) if len(self.looks) > 1 else self.looks[0]


@contextmanager
def cluster(*repairs: FakeRepair, dead: int = 0) -> Iterator[str]:
    """Run nodes; yield a seed. The last `dead` members do not listen."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(FakeNode(more=each.more())) for each in repairs]
        gone = [f"127.0.0.1:{free_base(1)}" for _ in range(dead)]
        for node in nodes:
            node.topology = topology(*(each.address for each in nodes), *gone)
        yield nodes[0].address


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "POLL_S", 0.001)
    monkeypatch.setattr(repair, "RECONNECT_WAIT_S", 0.01)


def test_repair_starts_on_every_node_and_waits_until_it_finishes(run: Run) -> None:
    one = FakeRepair(
        response("running", line(0, "n2", "waiting"), line(1, "n2", "waiting")),
        response("running", line(0, "n2", "running"), line(1, "n2", "done")),
        response("done", line(0, "n2", "done", 12), line(1, "n2", "done")),
    )
    two = FakeRepair(response("done"))
    with cluster(one, two) as seed:
        code, out, err = run("repair", "--seeds", seed)
    assert (code, err) == (0, "")
    assert one.asked == ["start", "get", "get"]
    assert two.asked[0] == "start"
    *table, last = out.splitlines()
    assert [row.split("\t") for row in table] == [
        ["partition", "between", "state", "differing", "mended"],
        ["0", "n1, n2", "done", "12", "12"],
    ]
    assert last.startswith("compared 2 of 2 replica pairs in 0.")
    assert last.endswith(" s: 12 keys differed, 12 repaired")


def test_a_repeated_partition_option_is_sent_once(run: Run) -> None:
    one = FakeRepair(response("done", line(1, "n2", "done")))
    with cluster(one) as seed:
        code, out, _ = run("repair", "--seeds", seed, "--partition", "1", "--partition", "1")
    assert (code, one.partitions) == (0, [1])
    assert out.startswith("compared 1 of 1 replica pair in ")


def test_a_partition_out_of_range_is_a_usage_error(run: Run) -> None:
    one = FakeRepair(response("done"))
    with cluster(one) as seed:
        code, _, err = run("repair", "--seeds", seed, "--partition", "2")
    assert (code, one.asked) == (2, [])
    assert "--partition must be between 0 and 1" in err


def test_repair_does_not_wait_for_a_dead_node(run: Run) -> None:
    one = FakeRepair(response("running", line(0, "n2", "waiting"), line(1, "n3", "done")))
    with cluster(one, dead=1) as seed:  # n2 is dead, and n3 is not in this topology.
        code, out, err = run("repair", "--seeds", seed)
    assert code == 1
    assert "compared 1 of 2 replica pairs" in out
    assert ["0", "n1, n2", "waiting", "0", "0"] in [row.split("\t") for row in out.splitlines()]
    assert (
        err == "kvnode: no response from n2; the repair of its replicas continues when it is back\n"
    )


@pytest.mark.slow
def test_repair_waits_for_a_node_that_is_only_slow(run: Run) -> None:
    class Slow(FakeRepair):
        def _get(self, data: bytes) -> kv_pb2.Repair:
            time.sleep(admin_rpc.TIMEOUT_S + 0.2)
            return super()._get(data)

    one = Slow(*(response(state, line(0, "n2", state)) for state in ("running", "done")))
    with cluster(one, FakeRepair(response("done"))) as seed:
        code, out, err = run("repair", "--seeds", seed)
    assert (code, err) == (0, "")
    assert "compared 1 of 1 replica pair" in out


def test_repair_does_not_wait_for_a_node_whose_disk_has_stalled(run: Run) -> None:
    one = FakeRepair(
        response("running", line(0, "n2", "unreached"), line(1, "n3", "running")),
        response("running", line(0, "n2", "unreached"), line(1, "n3", "done")),
    )
    stalled = response("running", line(0, "n1", "waiting"))
    stalled.why_blocked = "a disk sync does not complete"
    with cluster(one, FakeRepair(stalled), FakeRepair(response("done"))) as seed:
        code, out, err = run("repair", "--seeds", seed)
    assert (code, "compared 1 of 3 replica pairs" in out) == (1, True)
    assert "cannot compare the replicas of n2 (a disk sync does not complete)" in err


def test_repair_does_not_wait_for_nodes_that_cannot_reach_each_other(run: Run) -> None:
    one = FakeRepair(
        response("running", line(0, "n2", "running")),
        response("running", line(0, "n2", "unreached"), line(1, "n2", "done")),
    )
    with cluster(one, FakeRepair(response("running", line(0, "n1", "unreached")))) as seed:
        code, out, err = run("repair", "--seeds", seed)
    assert (code, "compared 1 of 3 replica pairs" in out) == (1, True)
    assert (
        err == "kvnode: n1 and n2 cannot reach each other; "
        "their replicas are compared when they reconnect\n"
    )


def test_repair_is_started_again_on_a_restarted_node(run: Run) -> None:
    one = FakeRepair(
        response("running", line(0, "n2", "waiting")),
        response("none"),
        response("running", line(0, "n2", "waiting")),
        response("done", line(0, "n2", "done")),
    )
    with cluster(one, FakeRepair(response("done"))) as seed:
        assert run("repair", "--seeds", seed)[0] == 0
    assert one.asked == ["start", "get", "start", "get"]


def test_watch_does_not_start_a_repair(run: Run) -> None:
    one = FakeRepair(
        response("running", line(0, "n2", "running")), response("done", line(0, "n2", "done"))
    )
    with cluster(one, FakeRepair(response("none"))) as seed:
        assert run("repair", "--seeds", seed, "--watch")[0] == 0
    assert one.asked == ["get", "get"]


def test_watch_without_a_running_repair_says_how_to_start_one(run: Run) -> None:
    with cluster(FakeRepair(response("none"))) as seed:
        code, _, err = run("repair", "--seeds", seed, "--watch")
    assert code == 1
    assert "no repair is running: `kvnode repair` starts one" in err


def test_cancel_prints_the_progress_of_the_repair(run: Run) -> None:
    one = FakeRepair(response("cancelled", line(0, "n2", "done"), line(1, "n2", "waiting")))
    with cluster(one) as seed:
        code, out, _ = run("repair", "--seeds", seed, "--cancel")
    assert (code, one.asked) == (0, ["cancel"])
    assert out == "repair cancelled after 1 of 2 replica comparisons\n"


def test_cancel_without_a_running_repair_says_so(run: Run) -> None:
    with cluster(FakeRepair(response("none")), FakeRepair(response("done"))) as seed:
        assert run("repair", "--seeds", seed, "--cancel")[1].startswith("nothing to cancel")


def test_a_repair_cancelled_by_another_command_says_how_to_resume(run: Run) -> None:
    one = FakeRepair(
        response("running", line(0, "n2", "waiting")),
        response("cancelled", line(0, "n2", "waiting")),
    )
    with cluster(one, FakeRepair(response("done"))) as seed:
        code, _, err = run("repair", "--seeds", seed)
    assert code == 1
    assert "cancelled: `kvnode repair` resumes it" in err


def test_watching_and_cancelling_at_once_is_wrong_usage(run: Run) -> None:
    assert run("repair", "--watch", "--cancel")[0] == 2


def test_on_a_terminal_a_long_list_is_cut(run: Run, on_terminal: OnTerminal) -> None:
    many = [line(number, "n2", "done", 1) for number in range(50)]
    with cluster(FakeRepair(response("done", *many)), FakeRepair(response("done"))) as seed:
        shown = on_terminal()
        run("repair", "--seeds", seed)
        text = shown()
    assert "and 30 more" in text
    assert "50 keys differed, 50 repaired" in text


def test_repair_progress_is_printed_periodically_in_a_pipe(
    capsys: pytest.CaptureFixture[str],
) -> None:
    view = RepairProgress.of(
        {"n1": response("running", line(0, "n2", "done", 3), line(1, "n2", "waiting"))}
    )
    Lines(every_s=3600)(view)
    assert capsys.readouterr().err == ""
    Lines(every_s=0)(view)
    assert capsys.readouterr().err == "compared 1 of 2 replica pairs, 3 keys repaired\n"
