"""The simulator detects every mutant, by a scripted history or by a random plan."""

from __future__ import annotations

import os
from functools import cache

import pytest

from tests.sim.bugs.planted import planted
from tests.sim.bugs.registry import HISTORIES, MUTANTS, SCRIPTED, SEEDED
from tests.sim.checks.story import Broken
from tests.sim.mutants import SEEDS, Hunt, hunt_all, sample
from tests.support import measurements
from tests.support.seeds import run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

SAMPLED = 2
"""The number of mutants that a run outside the soak searches for."""
ALL = "KVNODE_MUTANTS"
"""The variable that `python -m tests.soak mutants` sets to search for all mutants."""
ONE_PER_INVARIANT = {MUTANTS[name].breaks: name for name in SCRIPTED}.values()
"""The scripted mutants that CI plants. The long tier plants the others."""


def chosen() -> list[str]:
    """Return the mutants to look for in this run."""
    return SEEDED if os.environ.get(ALL) else sample(SEEDED, SAMPLED, run_seed())


def seeds_for(names: tuple[str, ...]) -> list[int]:
    """Return all seeds to try.

    For a sample, the seeds that last found its mutants come first, so that the test stays fast.
    """
    every = range(1, SEEDS + 1)
    first = [] if len(names) == len(SEEDED) else sorted({MUTANTS[name].seed for name in names})
    return [*first, *(seed for seed in every if seed not in first)]


@cache
def hunts(names: tuple[str, ...]) -> dict[str, Hunt]:
    """Return the search results by mutant name. The mutants share their baseline runs."""
    bugs = [MUTANTS[name] for name in names]
    return {found.name: found for found in hunt_all(bugs, seeds_for(names))}


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("name", chosen())
def test_the_mutant_is_found(name: str) -> None:
    found = hunts(tuple(SEEDED) if os.environ.get(ALL) else (name,))[name]
    measurements.report_measurements(
        f"mutant: {name}", seeds=found.seeds, breaks=found.invariant or "nothing"
    )
    assert found.unsound == ()
    assert found.seed is not None
    assert not found.invariant.startswith("raised-"), "what is planted does not fit the code"


@pytest.mark.parametrize("history", HISTORIES, ids=lambda history: history.name)
def test_unmodified_store_passes_the_history(history, seed: int) -> None:
    history.play(seed)


@pytest.mark.parametrize("name", long_except(SCRIPTED, *ONE_PER_INVARIANT))
def test_history_finds_the_mutant(name: str, seed: int) -> None:
    with planted(MUTANTS[name]), pytest.raises(Broken) as broken:
        SCRIPTED[name].play(seed)
    assert broken.value.invariant == MUTANTS[name].breaks, str(broken.value)
