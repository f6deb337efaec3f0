"""Realistic bugs (mutants) that the simulator must detect.

Each mutant records the invariant that it last broke (`breaks`) and the plan that showed it
(`seed`). tests/sim/mutants.py runs the search.

Three bugs have their own tests instead: an acknowledgement that still counts after its disk is lost
(tests/sim/scenarios/test_lost_disks.py), a put that gets a new timestamp after a retry
(tests/sim/scenarios/test_cluster.py), and a put that never gets one
(tests/property/test_restamping.py).
"""

from tests.sim.bugs import changes, disks, identity, operations, repair, versions  # noqa: F401
from tests.sim.bugs.planted import MUTANTS as MUTANTS
