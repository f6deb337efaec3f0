"""All realistic bugs (mutants) that the simulator must detect, and the histories that find them.

A mutant names the invariant that it breaks. Either it has the seed of a random plan that finds it,
or a script in histories/ names it in `@finds`. `python -m tests.sim --mutants` lists the mutants,
test_detection.py runs them, and `python -m tests.sim.mutants` searches for a new seed.

Three bugs have their own tests instead: an acknowledgement that still counts after its disk is lost
(tests/sim/scenarios/test_lost_disks.py), a put that gets a new timestamp after a retry
(tests/sim/scenarios/test_cluster.py), and a put that never gets one
(tests/property/test_restamping.py).
"""

from importlib import import_module
from pathlib import Path

from tests.sim.bugs.planted import HISTORIES as HISTORIES
from tests.sim.bugs.planted import MUTANTS as MUTANTS

_FOLDER = Path(__file__).parent
for _path in sorted(_FOLDER.rglob("*.py")):
    if not _path.name.startswith("test_"):
        import_module(".".join((__package__, *_path.relative_to(_FOLDER).with_suffix("").parts)))

SEEDED = [name for name, bug in MUTANTS.items() if bug.seed is not None]
"""The names of the mutants that random plans find."""
SCRIPTED = {name: history for history in HISTORIES for name in history.finds}
"""The history that finds each of the other mutants, by the mutant's name."""


def inventory() -> str:
    """Return a Markdown table of all mutants."""
    rows = ["| topic | mutant | bug | breaks | found by |", "|---|---|---|---|---|"]
    for name, bug in MUTANTS.items():
        found_by = SCRIPTED[name].name if bug.seed is None else f"seed {bug.seed}"
        rows.append(f"| {bug.topic} | {name} | {bug.why} | {bug.breaks} | {found_by} |")
    return "\n".join(rows)
