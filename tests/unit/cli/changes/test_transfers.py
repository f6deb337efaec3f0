"""`kvnode transfers`: listing, pausing, resuming and cancelling partition transfers."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator

import pytest

import kvclient
from kvnode.cli.changes import transfers
from kvproto import kv_pb2 as pb
from tests.support.fakes.rebalancing import RebalancingCluster
from tests.unit.cli.builders import Run

pytestmark = pytest.mark.slow


@pytest.fixture
def far() -> Iterator[RebalancingCluster]:
    moving = RebalancingCluster()
    with moving.node:
        yield moving


@pytest.fixture(autouse=True)
def _unknown_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the made-up host `h` away from the machine's resolver, which may be slow or know it."""
    resolve = socket.getaddrinfo

    def without_h(host, *args, **kwargs):
        if host == "h":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", without_h)


def test_transfers_reports_an_idle_cluster(run: Run, far: RebalancingCluster) -> None:
    for flags in ([], ["--watch"]):
        assert run("transfers", *flags, "--seeds", far.node.address) == (
            0,
            "no rebalancing in progress\n",
            "",
        )


def test_an_idle_cluster_reports_a_pause(run: Run, far: RebalancingCluster) -> None:
    far.node.topology.paused = True
    status, out, _ = run("transfers", "--seeds", far.node.address)
    assert (status, "no rebalancing" in out, "transfers --resume" in out) == (0, True, True)


def test_each_partition_that_moves_is_listed(run: Run, far: RebalancingCluster) -> None:
    where = ("--seeds", far.node.address)
    far.looks = 10**6
    assert run("add", "n6", "h:1", "--yes", "--detach", *where)[0] == 0
    status, out, _ = run("transfers", *where)
    assert (status, out.splitlines()) == (
        0,
        [
            "partition\tstage\towners\tgoal\tcopies to",
            "0\tfilling\tn1\tn6\tn6",
            "1 partition moving",
            "n6 has 1 partition to fill",
        ],
    )
    shown = json.loads(run("transfers", "--json", *where)[1])
    assert shown["partitions"] == [
        {"partition": 0, "stage": "filling", "owners": ["n1"], "goal": ["n6"], "newcomers": ["n6"]}
    ]


@pytest.mark.parametrize(
    ("flag", "order"),
    [
        ("--pause", pb.TRANSFERS_PAUSE),
        ("--resume", pb.TRANSFERS_GO_ON),
        ("--cancel", pb.TRANSFERS_CANCEL),
    ],
)
def test_pause_resume_and_cancel_are_sent_to_the_cluster(
    run: Run, far: RebalancingCluster, flag: str, order: int
) -> None:
    far.looks = 10**6
    where = ("--seeds", far.node.address)
    assert run("add", "n6", "h:1", "--yes", "--detach", *where)[0] == 0
    assert run("transfers", flag, *where)[0] == 0
    assert [each.transfers for each in far.asked[1].changes] == [order]


def test_cancel_sends_no_change_if_no_transfer_is_running(
    run: Run, far: RebalancingCluster
) -> None:
    status, out, _ = run("transfers", "--cancel", "--seeds", far.node.address)
    assert (status, out, far.asked) == (0, "nothing to cancel: no rebalancing in progress\n", [])


def test_transfer_progress_is_printed_periodically_in_a_pipe(
    capsys: pytest.CaptureFixture[str],
) -> None:
    found = kvclient.Transfers(
        partitions=(kvclient.Transfer(0, "filling", ("n1",), ("n2",), ("n2",)),),
        waits=("n2 does not answer",),
    )
    transfers.Lines(every_s=3600)(found)
    assert capsys.readouterr().err == ""
    transfers.Lines(every_s=0)(found)
    reported = "1 partition replica left to move: n2 does not answer\n"
    assert capsys.readouterr().err == reported


@pytest.mark.parametrize(("after_s", "expected"), [(3600, ""), (0, "n2 does not answer")])
def test_the_cause_of_a_stalled_transfer_is_shown_after_a_delay(
    after_s: int, expected: str
) -> None:
    found = kvclient.Transfers(partitions=(), waits=("n2 does not answer",))
    assert transfers.StallDetector(after_s=after_s).why(found) == expected


def test_a_progress_line_names_only_the_first_of_many_causes() -> None:
    found = kvclient.Transfers(partitions=(), waits=tuple("abcde"))
    shown = transfers.StallDetector(after_s=0).why(found)
    assert shown == "a; b; and 3 more (see `kvnode transfers`)"


@pytest.mark.parametrize(("misplaced", "expected"), [(1, 1), (0, 0)])
def test_watch_fails_only_if_the_moves_that_it_saw_were_cancelled(run, far, misplaced, expected):
    where = ("--seeds", far.node.address)
    far.looks, far.misplaced = 5, misplaced
    assert run("add", "n6", "h:1", "--yes", "--detach", *where)[0] == 0
    status, out, _ = run("transfers", "--watch", *where)
    assert (status, out.startswith("moved 0 of 1 ")) == (expected, bool(misplaced))


def test_cancel_reports_what_is_still_in_progress(run, far):
    where = ("--seeds", far.node.address)
    far.looks = 10**6
    assert run("add", "n6", "h:1", "--yes", "--detach", *where)[0] == 0
    out = run("transfers", "--cancel", *where)[1]
    assert out.startswith("cancelled: ")
    assert out.endswith("in progress: 1 partition moving\nn6 has 1 partition to fill\n")


def test_cancel_does_not_claim_to_have_cancelled_replicas_that_have_moved(run, far):
    far.looks, far.node.topology.members[0].state = 0, "leaving"
    status, out, _ = run("transfers", "--cancel", "--seeds", far.node.address)
    assert (status, out.startswith("nothing to cancel")) == (0, True)
    assert "still in progress: n1 leaving" in out
