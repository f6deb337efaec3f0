"""A cluster keeps serving when a background job has a bug on all of its nodes at once."""

from __future__ import annotations

import itertools
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import grpc
import pytest

from kvnode.core.tasks import failures
from kvnode.core.tasks.failures import JobName
from tests.support.processes import lowered_node
from tests.support.processes.buggy_node import BAD_REPAIR, INVALID_SCAN, PROGRAM, bugs_of
from tests.support.processes.nodes import finished, until
from tests.support.scale import scaled
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


DATA = {f"key{number}": b"value %d" % number for number in range(500)}


@pytest.fixture
def short_pauses(monkeypatch):
    """Make the pauses of failed jobs a fifth as long, for tests that wait until they are over."""
    names = ("FIRST_PAUSE_US", "STAGGER_US")
    lowered = {f"{failures.__name__}.{name}": getattr(failures, name) // 5 for name in names}
    monkeypatch.setenv(lowered_node.VARIABLE, json.dumps(lowered))


@pytest.fixture
def nodes(cluster, request):
    """Three nodes that hold DATA. No node is a fallback, so only anti-entropy repairs a replica."""
    made = cluster(getattr(request, "param", 3), program=PROGRAM)
    bugs_of(made.local.directory).mkdir()
    with made.client() as db:
        db.put_many(DATA, w=len(made.ids))
    return made


def plant(nodes, bug):
    (bugs_of(nodes.local.directory) / bug).touch()


def remove(nodes, bug):
    (bugs_of(nodes.local.directory) / bug).unlink()


def failed_jobs(nodes, name):
    """Return a node's failed jobs by name, or nothing while the node restarts."""
    try:
        status = nodes.status(name)
    except grpc.RpcError:
        return {}
    return {failed.job: failed for failed in status.failed_jobs} if status.state == "up" else {}


def wait_for_failure(nodes, job):
    for name in nodes.ids:
        until(lambda name=name: job in failed_jobs(nodes, name), what=f"{job} failing on {name}")


@contextmanager
def writing(nodes):
    """Write new keys without pause. Every put must succeed, and must be readable at the end."""
    written, stop = {}, Event()

    def write():
        with nodes.client(timeout=60) as db:
            for number in itertools.count():
                db.put(f"live{number}", b"%d" % number)
                written[f"live{number}"] = b"%d" % number
                if stop.wait(0.05):
                    return

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()
    assert_readable(nodes, DATA | written)


def assert_readable(nodes, expected):
    with nodes.client(timeout=60) as db:
        assert db.get_many(expected) == [*expected.values()]


def logged_pauses(nodes, name, job):
    pattern = rf"background_job_failed job={job} failures=\d+ paused_s=(\d+)"
    return [int(seconds) for seconds in re.findall(pattern, nodes.node(name).log.read_text())]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("nodes", [scaled(1, soak=3)], indirect=True)
@pytest.mark.parametrize("job", long_except(JobName, JobName.REAPING))
def test_every_node_keeps_its_data_and_serves_when_a_job_fails_on_all_of_them(nodes, job):
    """One node is enough to check each job. The tests below fail four jobs on three nodes."""
    pids = nodes.local.pids()
    with writing(nodes):
        plant(nodes, job)
        wait_for_failure(nodes, job)
        remove(nodes, job)
    assert nodes.local.pids() == pids
    for name in nodes.ids:
        assert [*until(lambda name=name: failed_jobs(nodes, name))] == [job]
        assert nodes.status(name).records >= len(DATA)


@pytest.mark.long
def test_the_restart_after_a_failure_ignores_an_unfinished_edit_of_cluster_toml(nodes):
    with (nodes.local.directory / "cluster.toml").open("a") as file:
        file.write("\n[limits]\nhint_rat = 5\n")
    with writing(nodes):
        plant(nodes, JobName.CLEANUP)
        wait_for_failure(nodes, JobName.CLEANUP)


def test_a_failed_job_is_named_in_the_log_the_metrics_the_status_and_the_web_ui(nodes):
    with writing(nodes):
        plant(nodes, JobName.REAPING)
        wait_for_failure(nodes, JobName.REAPING)
        remove(nodes, JobName.REAPING)

    assert logged_pauses(nodes, "n1", JobName.REAPING)
    assert "PlantedBug: reaping" in nodes.log("n1")

    _, metrics = nodes.page("n1", "/metrics")
    assert re.search(r'kvnode_background_job_failures{task="reaping"} [1-9]', metrics)
    assert 'kvnode_background_job_failures{task="handoff"} 0.0' in metrics

    assert nodes.metric("n1", "alarms") >= 1

    status, text = nodes.run("status")
    assert status == 0
    for name in nodes.ids:
        assert f"Background job reaping on {name} failed" in text
    for node in json.loads(nodes.run("status", "--json")[1])["nodes"]:
        assert [failed["job"] for failed in node["failed_jobs"]] == ["reaping"]

    def findings():
        return str(json.loads(nodes.page("n2", "/cluster.json")[1])["findings"])

    until(lambda: "Background job reaping on n3 failed" in findings(), what="the web UI naming it")


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_pause_grows_while_a_job_keeps_failing_and_an_operators_restart_ends_it(
    short_pauses, nodes
):
    with writing(nodes):
        plant(nodes, JobName.HANDOFF)
        for name in nodes.ids:
            until(lambda name=name: len(logged_pauses(nodes, name, JobName.HANDOFF)) >= 2)
        remove(nodes, JobName.HANDOFF)
    pauses = [logged_pauses(nodes, name, JobName.HANDOFF)[:2] for name in nodes.ids]
    assert pauses == [[2, 8], [4, 10], [6, 12]]
    wait_for_failure(nodes, JobName.HANDOFF)  # No node is in the middle of a restart any more.

    nodes.stop("n1")
    nodes.start("n1")
    assert not nodes.status("n1").failed_jobs


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("bug", [INVALID_SCAN, BAD_REPAIR])
def test_anti_entropy_resumes_and_repairs_a_replica_once_its_bug_is_gone(short_pauses, nodes, bug):
    missed = {f"missed{number}": b"x" for number in range(50)}
    nodes.kill("n3")
    with nodes.client() as db:
        db.put_many(missed)
    plant(nodes, bug)
    nodes.local.start(["n3"])
    pids = nodes.local.pids()

    with writing(nodes):
        until(lambda: any(JobName.ANTI_ENTROPY in failed_jobs(nodes, name) for name in nodes.ids))
        remove(nodes, bug)

    with nodes.client() as db:
        db.wait_converged(timeout=200)
    assert len({nodes.status(name).records for name in nodes.ids}) == 1
    assert nodes.local.pids() == pids
    assert_readable(nodes, missed)


@pytest.mark.long
def test_commands_that_wait_for_a_paused_job_name_it(nodes):
    nodes.kill("n3")
    with nodes.client() as db:
        db.put("missed", b"x")
    plant(nodes, JobName.ANTI_ENTROPY)
    nodes.local.start(["n3"])
    wait_for_failure(nodes, JobName.ANTI_ENTROPY)
    data = ("--data", str(nodes.local.directory))
    with (
        finished(nodes.command("repair", *data)) as repair,
        finished(nodes.command("wait-converged", *data)) as wait,
    ):
        for process in (repair, wait):
            assert any("Background job anti-entropy on n" in line for line in process.stdout)
