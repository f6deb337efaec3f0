"""Bugs of a store of this kind, each as somebody might really write it.

What it decides: what is broken, and which plan showed it last (`breaks`: the invariant, `seed`: the
plan); nothing of how it is looked for (tests/sim/mutants.py).
Its tests are tests/sim/test_mutants.py. Left out, with tests of their own: an acknowledgement that
outlives its disk (tests/sim/test_lost_disks.py), a put that is stamped anew after a retry
(tests/sim/test_cluster.py), no new stamp at all (tests/property/test_restamping.py).
"""

from tests.sim.bugs import changes, disks, lives, mending, operations, versions  # noqa: F401
from tests.sim.planted import MUTANTS as MUTANTS
