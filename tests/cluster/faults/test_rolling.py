"""A series of faults under load fails no operation and loses no acknowledged write.

Clients read, put and delete shared keys. Each worker also writes increasing numbers to its own
keys, and must never read less than its last acknowledged write. CI runs a short version. Soak jobs
such as `python -m tests.soak "rolling kill"` run for ten minutes at the full rate, with a bound on
the worst latency.
"""

from __future__ import annotations

import pytest

from kvclient.testing import Cluster
from kvclient.testing.schedule import by_chance
from kvclient.testing.workloads import KEYSPACES, Load
from tests.support.measurements import report_measurements
from tests.support.scale import is_soak, lasting, scaled, soak_bound
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except
from tests.support.workloads.trials import run_trial

pytestmark = pytest.mark.slow

_WORST_MS = 1_000
"""This bound applies only in a soak, on an idle machine."""


KINDS = ["kill", "pause"]
"""The faults outside a soak. There, test_cut_off.py covers network partitions and one-way cuts."""
if is_soak():
    KINDS += ["cut", "isolate", "halves", "bridge", "ring"]


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("kind", long_except(KINDS, "kill"))
def test_rolling_faults_fail_no_operation_and_lose_no_data(kind: str) -> None:
    seed = derive(run_seed(), f"rolling {kind}")
    seconds = lasting(6, soak_s=600)
    has_links = kind not in ("kill", "pause")
    load = Load(
        workloads=("mixed", "register"),
        seconds=seconds,
        rate=scaled(300, soak=2_100),
        # Enough workers on one connection to reach 2,000 operations a second on two slow CPUs,
        # because larger batches cost less per operation. With network faults a larger queue waits
        # longer, so those runs use fewer workers.
        workers=scaled(24, soak=192 if has_links else 384),
        clients=1,
        seed=seed,
        timeout_s=10.0,
    )
    with Cluster(5, settings=KEYSPACES, links=has_links) as cluster:
        faults = by_chance(
            seed,
            cluster.ids,
            kinds=[kind],
            seconds=seconds,
            every_s=10 if is_soak() else 2.5,
            for_s=5 if is_soak() else 1.2,
        )
        trial = run_trial(cluster, load, faults)
    report_measurements(f"rolling {kind}", **trial.figures())
    trial.check()
    soak_bound("slowest operation, in ms", trial.outcome.verdict.worst_ms, at_most=_WORST_MS)
