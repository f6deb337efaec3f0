"""Conditional operations on real nodes are linearizable under faults, and plain ones are not.

Each history is checked twice: by the test kit, and by Porcupine, a checker from another project
(tests/porcupine). Porcupine's tests are skipped if Go is missing. CI injects each fault once.
`python -m tests.soak linearizability` runs random faults and topology changes for ten minutes.
"""

import asyncio
import itertools
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvclient import KVError
from kvclient.testing import Cluster
from kvclient.testing.drive import drive, read_all
from kvclient.testing.history import CONDITIONAL, History, Recorder, read
from kvclient.testing.linearizability import check_key
from kvclient.testing.run import judged, run
from kvclient.testing.schedule import NEWCOMERS, by_chance
from kvclient.testing.workloads import Load, Tally
from tests.support import porcupine, register_histories
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until
from tests.support.scale import is_soak, lasting
from tests.support.seeds import derive, run_seed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_800)]

ANSWERS_PER_PHASE = 60
PHASE_S = 180
RANDOM_FAULTS = (
    "kill", "pause", "isolate", "cut", "halves", "bridge", "wipe", "skew",
    "add", "remove", "replace",
)  # fmt: skip


@dataclass
class Recorded:
    file: Path
    history: History


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return porcupine.build(tmp_path_factory.mktemp("porcupine"))


def record(tmp_path_factory, scenario):
    file = tmp_path_factory.mktemp("linearizable") / "history.jsonl"
    with file.open("w", encoding="utf-8") as lines:
        scenario(Recorder(lines))
    with file.open(encoding="utf-8") as lines:
        return Recorded(file, read(lines))


# ---- conditional operations ----


def each_fault_once(recorder):
    """Inject the faults in turn. Each lasts for a number of answers, however long those take."""
    load = Load(
        workloads=("cas",),
        seconds=3_600,
        rate=300,
        workers=8,
        seed=derive(run_seed(), "linearizable"),
        timeout_s=20,
    )
    tally = Tally()

    async def progress(driving):
        goal = tally.done - tally.failed + ANSWERS_PER_PHASE
        async with asyncio.timeout(PHASE_S):
            while tally.done - tally.failed < goal:
                assert not driving.done(), driving.exception()
                await asyncio.sleep(0.02)

    async def main(cluster):
        driving = asyncio.create_task(drive(cluster.seeds, load, recorder, tally))
        await progress(driving)
        for action, *arguments in [
            (cluster.kill, "n1"),
            (cluster.revive, "n1"),
            (cluster.pause, "n2"),
            (cluster.resume, "n2"),
            (cluster.partition, "halves"),
            (cluster.heal,),
            (cluster.wipe, "n3"),
            (cluster.revive, "n3"),
            (cluster.change, "add n5"),
        ]:
            recorder.fault(" ".join([action.__name__, *arguments]))
            await asyncio.to_thread(action, *arguments)
            await progress(driving)
        driving.cancel()  # The writes that are in flight stay uncertain.
        await asyncio.wait([driving])
        recorder.final()
        await read_all(cluster.seeds, load, recorder, tally)

    with Cluster(4, newcomers=1) as cluster:
        asyncio.run(main(cluster))
        cluster.refuse_crashed()


def random_faults(recorder):
    """Inject random faults during random topology changes. The faults outlast the timeout."""
    seed, seconds = derive(run_seed(), "linearizable"), lasting(120, soak_s=600)
    load = Load(workloads=("cas",), seconds=seconds, rate=500, workers=12, seed=seed, timeout_s=1.5)
    with Cluster(5, newcomers=NEWCOMERS) as cluster:
        schedules = (
            by_chance(each, cluster.ids, kinds=RANDOM_FAULTS, seconds=seconds, every_s=5, for_s=3)
            for each in itertools.count(seed)
        )
        faults = next(one for one in schedules if {f.kind for f in one} == {*RANDOM_FAULTS})
        outcome = asyncio.run(run(cluster, load, faults, recorder, converge_timeout_s=PHASE_S))
        if not outcome.is_sound:
            cluster.keep()
            print(f"the logs are kept in {cluster.directory}")
    kinds = Counter(fault.kind for fault in outcome.faults)
    report_measurements("faults", **kinds, never_began=len(outcome.missed))
    assert kinds.keys() >= {"kill", "pause", "halves", "wipe"}
    assert kinds.keys() & {"add", "remove", "replace"}


@pytest.fixture(scope="module")
def conditional(tmp_path_factory):
    return record(tmp_path_factory, random_faults if is_soak() else each_fault_once)


def test_kit_finds_conditional_operations_linearizable_under_faults(conditional):
    verdict, ops = judged(conditional.history), conditional.history.ops

    report_measurements(
        "linearizability", operations=len(ops), keys=verdict.linearizable, **verdict.ends
    )
    assert verdict.findings == (), conditional.file
    assert verdict.is_complete, (verdict.unread, verdict.undecided)
    assert verdict.linearizable == len({op.key for op in ops})
    assert {op.f for op in ops if op.end == "ok"} == {*CONDITIONAL}
    assert verdict.ends["condition_failed"] > 0


@pytest.mark.long
def test_porcupine_finds_conditional_operations_linearizable_under_faults(program, conditional):
    results = porcupine.check(program, conditional.file)

    expected = {f"default/{op.key}": "Ok" for op in conditional.history.ops}
    assert results == expected, conditional.file


# ---- plain operations ----


def stale_read(recorder):
    """Put a value on two of four nodes, and then get the key from the two others.

    Sloppy quorums let both calls succeed with the default r and w. The two pairs of nodes never run
    at the same time after the put, so the get cannot return the new value.
    """

    def succeeds(db, f, value=None):
        op = recorder.invoke(0, f, "k", value=value)
        try:
            result = db.get("k") if f == "get" else db.put("k", value.encode())
        except KVError as error:
            recorder.failed(op, error)
            return False
        recorder.ok(op, [result.decode()] if f == "get" and result is not None else [])
        return True

    with Cluster(4) as cluster:
        with cluster.client(timeout=60) as db:
            assert succeeds(db, "put", "old")
            db.wait_converged(PHASE_S)
            cluster.kill("n3", "n4")
            values = (f"new {number}" for number in itertools.count())
            until(lambda: succeeds(db, "put", next(values)), within_s=PHASE_S, what="a put")
        cluster.kill("n1", "n2")
        cluster.start("n3", "n4")
        with cluster.client(timeout=60) as db:
            until(lambda: succeeds(db, "get"), within_s=PHASE_S, what="a get")


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return record(tmp_path_factory, stale_read)


def test_kit_rejects_plain_puts_and_gets_with_sloppy_quorums(plain):
    result = check_key(plain.history.ops)

    assert result.status == "violated"
    assert result.counterexample[-1] is plain.history.ops[-1]


@pytest.mark.long
def test_porcupine_rejects_plain_puts_and_gets_with_sloppy_quorums(program, plain):
    assert porcupine.check(program, plain.file) == {"default/k": "Illegal"}


# ---- the model that Porcupine is given ----


@pytest.mark.long
def test_porcupine_agrees_with_brute_force_on_small_histories(program, tmp_path, rng):
    file, expected = tmp_path / "history.jsonl", {}
    with file.open("w", encoding="utf-8") as lines:
        recorder = Recorder(lines)
        for number in range(1_000):
            kinds = rng.choice(
                [register_histories.REGISTER, register_histories.SEQUENCE, register_histories.PLAIN]
            )
            ops = register_histories.valid_history(rng, 8, workers=3, kinds=kinds, failures=0.3)
            register_histories.corrupt(rng, ops)
            ops = register_histories.replay(ops, recorder, f"k{number}")
            is_valid = register_histories.is_linearizable(ops)
            expected[f"default/k{number}"] = "Ok" if is_valid else "Illegal"

    assert porcupine.check(program, file) == expected
    assert min(Counter(expected.values())[each] for each in ("Ok", "Illegal")) > 100
