"""Tests of the sequences of operations that the workloads generate."""

from __future__ import annotations

import itertools
import json
from collections import Counter

import pytest

from kvnode.bench import keys, workload
from kvnode.bench.workload import SCAN_MAX, WORKLOADS, Job, Step, Work, populations
from tests.unit.bench.builders import a_job

pytestmark = pytest.mark.slow

STEPS = 4000


def steps_of(name: str) -> int:
    """Return how many operations to examine. Batch workloads get fewer."""
    return STEPS // 20 if name.endswith("-many") else STEPS


def first(job: Job, count: int | None = None) -> list[Step]:
    """Return the first operations of a job, acknowledging each insert immediately."""
    work, made = Work(job), []
    count = steps_of(job.workload) if count is None else count
    for step in itertools.islice(work.steps(), count):
        made.append(step)
        if step.kind == "insert" and not job.is_load:
            work.acknowledged(step)
    return made


def loaded(job: Job) -> list[Step]:
    return first(Job(**(job.to_json() | {"is_load": True})), 10**9)


@pytest.mark.parametrize("name", WORKLOADS)
def test_the_same_seed_gives_the_same_operations_byte_for_byte(name: str) -> None:
    assert first(a_job(name)) == first(a_job(name))
    assert first(a_job(name)) != first(a_job(name, seed=8))


@pytest.mark.parametrize("name", WORKLOADS)
def test_mix_of_operations_matches_the_workloads_shares(name: str) -> None:
    found = Counter(step.kind for step in first(a_job(name)))
    for kind, share in WORKLOADS[name].shares.items():
        assert found[kind] / steps_of(name) == pytest.approx(share, abs=0.03)
    assert found.keys() == WORKLOADS[name].shares.keys()


@pytest.mark.parametrize("name", WORKLOADS)
@pytest.mark.parametrize("processes", [1, 3])
def test_every_key_that_is_read_was_loaded_or_inserted_before(name: str, processes: int) -> None:
    job = a_job(name)
    known = {step.key for part in range(processes) for step in loaded(job.part(part, processes))}
    assert len(known) == job.keys
    for step in first(job.part(0, processes)):
        if step.kind == "insert":
            assert step.key not in known
            known.add(step.key)
        assert step.key in known
        assert set(step.more) <= known


def test_processes_load_each_key_once_and_draw_different_sequences() -> None:
    parts = [a_job("d", keys=1000).part(number, 3) for number in range(3)]
    names = [step.key for part in parts for step in loaded(part)]
    assert len(names) == len(set(names)) == 1000
    inserted = [{s.key for s in first(part) if s.kind == "insert"} for part in parts]
    assert not inserted[0] & inserted[1]
    assert first(parts[0]) != first(parts[1])


def test_per_process_shares_add_up_to_the_whole_job() -> None:
    parts = [a_job(in_flight=10, rate=90.0).part(number, 3) for number in range(3)]
    assert [part.in_flight for part in parts] == [4, 3, 3]
    assert [part.rate for part in parts] == [30.0] * 3


def test_latest_distribution_reads_the_newest_key_most_often() -> None:
    job = a_job("d", keys=1000)
    work = Work(job)
    steps = work.steps()
    newest = [step for step in itertools.islice(steps, STEPS) if step.kind == "insert"][:20]
    for step in newest:
        work.acknowledged(step)
    reads = Counter(step.key for step in itertools.islice(steps, STEPS) if step.kind == "read")
    # With a thousand keys, the newest gets 1 / zeta(1000) of all reads.
    share = 1 / keys.zeta(1000)
    assert reads.most_common(1)[0][0] == newest[-1].key
    assert reads[newest[-1].key] / reads.total() == pytest.approx(share, rel=0.1)


def test_an_insert_that_was_not_acknowledged_is_not_read() -> None:
    steps = [*itertools.islice(Work(a_job("d")).steps(), STEPS)]
    inserted = {step.key for step in steps if step.kind == "insert"}
    assert inserted
    assert not inserted & {step.key for step in steps if step.kind == "read"}


def test_runs_with_different_tags_insert_different_keys() -> None:
    one, other = ({s.key for s in first(a_job("d", tag=tag)) if s.value} for tag in "12")
    assert not one & other


def test_scans_cover_up_to_a_hundred_consecutive_keys() -> None:
    job = a_job("e", keys=3_500)
    there: dict[bytes, list[bytes]] = {}
    for step in [*loaded(job), *(s for s in first(job) if s.kind == "insert")]:
        there.setdefault(step.collection, []).append(step.key)
    assert len(there) == 4
    scans = [step for step in first(job) if step.kind == "scan"]
    lengths = Counter(len(step.more) for step in scans)
    assert (min(lengths), max(lengths)) == (1, SCAN_MAX)
    for step in scans[:200]:
        keys_there = sorted(there[step.collection])
        at = keys_there.index(step.key)
        assert step.more == keys_there[at : at + len(step.more)]


def test_range_workload_scans_fifty_keys_of_one_collection() -> None:
    scans = first(a_job("range", keys=3_500), 50)
    assert {step.collection for step in scans} == {b"bench:100:thread:0"}
    assert Counter(len(step.more) for step in scans).most_common(1)[0][0] == 50


def test_keys_that_several_workloads_share_are_loaded_once() -> None:
    jobs = [a_job(name) for name in "abef"]
    assert populations(jobs) == [jobs[0], jobs[2]]


def test_batches_have_five_hundred_keys_and_a_value_for_each_write() -> None:
    (read,) = first(a_job("get-many", keys=5_000), 1)
    (write,) = first(a_job("put-many", keys=5_000), 1)
    assert len(set(read.more)) == len(set(write.more)) == workload.BATCH == 500
    assert [len(value) for value in write.values] == [100] * 500
    assert len(set(write.values)) > 1
    assert read.values == ()


def test_each_value_size_has_its_own_keys_and_values_of_that_size() -> None:
    small, large = (loaded(a_job(value_bytes=size)) for size in (100, 1000))
    assert not {s.key for s in small} & {s.key for s in large}
    assert {len(step.value) for step in [*large, *first(a_job("put", value_bytes=1000))]} == {1000}


def test_large_values_get_fewer_keys_by_default() -> None:
    assert workload.default_keys(100) == 10_000
    assert workload.default_keys(1 << 20) == 64
    assert workload.default_keys(1 << 30) == 1


def test_job_survives_a_json_round_trip() -> None:
    job = a_job(rate=5.0)
    assert Job(**json.loads(json.dumps(job.to_json()))) == job
