"""The run of the latch workload that finds the mutants of the latches."""

from tests.sim.bugs.planted import history
from tests.sim.workloads.latch_workload import LatchWorkload


def _play(script, _seed):
    script().run()


@history(_play, "any order", "single replica", "readers barge", "kept after the stream")
def workers_take_latches_through_faults():
    return LatchWorkload(seed=1, nodes=5)
