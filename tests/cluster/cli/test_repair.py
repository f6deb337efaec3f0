"""The `repair` and `why-not-reaped` commands on real nodes, after a node failure."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from kvnode.cli.main import main
from kvnode.core.jobs.antientropy import schedule
from kvnode.core.keys import encode_key, partition_of_key
from tests.support.processes import lowered_node
from tests.support.processes.nodes import Nodes, until
from tests.support.workloads.load import missing_on

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_NO_HINTS = "\n[limits]\nhint_bytes = 0\nexchange_grace_ms = 100\n"
_NO_AUTOMATIC_REPAIR = {f"{schedule.__name__}._SETTLE_US": 1_000 * schedule._SETTLE_US}
"""Constants with which nodes wait half an hour before they compare data with a restarted peer."""
_BRISK = "\n[limits]\nexchange_interval_ms = 200\nexchange_grace_ms = 50\nmax_skew_ms = 1000\n"


Run = Callable[..., tuple[int, list[str], list[str]]]


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str]) -> Run:
    """Provide a function that runs a command in-process. It returns status, stdout and stderr."""

    def command(nodes: Nodes, *words: str) -> tuple[int, list[str], list[str]]:
        capfd.readouterr()
        status = main([*words, "--data", str(nodes.local.directory)])
        printed = capfd.readouterr()
        return status, printed.out.splitlines(), printed.err.splitlines()

    return command


def test_repair_command_delivers_missed_writes_for_which_no_hint_exists(
    cluster: Cluster, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(lowered_node.VARIABLE, json.dumps(_NO_AUTOMATIC_REPAIR))
    nodes = cluster(3, settings=_NO_HINTS, program=lowered_node.PROGRAM)
    writes = {b"k%d" % number: b"v%d" % number for number in range(100)}
    with nodes.client() as db:
        nodes.kill("n2")
        db.put_many(writes)
        nodes.start("n2")
        status, printed, _ = run(nodes, "repair")
    assert status == 0
    partitions = {partition_of_key(encode_key("default", key), 8) for key in writes}
    # There are 256 partitions, each with 3 pairs of replicas.
    assert printed[-1].startswith("compared 768 of 768 replica pairs in ")
    rows = [line.split("\t") for line in printed if "\tdone\t" in line]
    assert {int(row[0]) for row in rows} == partitions
    assert all(row[1] in {"n1, n2", "n2, n3"} for row in rows)
    assert {row[3] for row in rows if row[3] != row[4]} == set()  # Every difference was repaired.

    _, again, _ = run(nodes, "repair")
    assert again[-1].startswith("compared 768 of 768 replica pairs in ")
    assert again[-1].endswith(": 0 keys differed, 0 repaired")
    nodes.stop()
    assert missing_on(nodes.store("n2"), writes) == []


def test_tombstone_is_kept_while_a_replica_is_down_and_reaped_once_it_returns(
    cluster: Cluster, run: Run
) -> None:
    nodes = cluster(3, settings=_BRISK)
    with nodes.client() as db:
        db.put("k", b"v", w=3)
        nodes.kill("n2")
        db.delete("k")
        status, _, complaints = run(nodes, "why-not-reaped", "k")
        assert (status, complaints) == (1, ["kvnode: no response from n2"])

        def waits() -> set[tuple[str, ...]]:
            printed = run(nodes, "why-not-reaped", "k")[1]
            return {tuple(line.split("\t")[:3]) for line in printed[1:]}

        both = {("n1", "waits", "n2"), ("n3", "waits", "n2")}
        until(lambda: both <= waits(), what="a marker that is old enough")
        assert db.get("k") is None

        nodes.start("n2")
        until(
            lambda: (
                sum("keeps nothing" in line for line in run(nodes, "why-not-reaped", "k")[1]) == 3
            ),
            what="reaping",
        )
        assert db.get("k") is None
        # The first replica to reap passes that on in an exchange, unless the others have reaped.
        assert 1 <= sum(nodes.metric(name, "reaped") for name in nodes.ids) <= 3
