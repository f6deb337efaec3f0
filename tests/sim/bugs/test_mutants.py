"""Random plans detect the mutants, and removing a mutant restores the store's code."""

from __future__ import annotations

import os
from functools import cache

import pytest

from kvnode.core.quorum.write_op import WriteOp
from kvnode.core.versions import dvvset, merge
from tests.sim import mutants
from tests.sim.bugs import MUTANTS
from tests.sim.bugs.planted import Mutant, Place, everywhere, noted, planted
from tests.sim.mutants import SEEDS, Hunt, hunt, hunt_all, sample
from tests.support import measurements
from tests.support.seeds import run_seed

IN_CI = 2
"""The number of mutants that a CI run searches for."""
ALL = "KVNODE_MUTANTS"
"""The variable that `python -m tests.soak mutants` sets to search for all mutants."""


def chosen() -> list[str]:
    """Return the mutants to look for in this run."""
    return list(MUTANTS) if os.environ.get(ALL) else sample(list(MUTANTS), IN_CI, run_seed())


def seeds_for(names: tuple[str, ...]) -> list[int]:
    """Return all seeds to try.

    For a sample, the seeds that last found its mutants come first, so that CI stays fast.
    """
    every = range(1, SEEDS + 1)
    first = [] if len(names) == len(MUTANTS) else sorted({MUTANTS[name].seed for name in names})
    return [*first, *(seed for seed in every if seed not in first)]


@cache
def hunts(names: tuple[str, ...]) -> dict[str, Hunt]:
    """Return the search results by mutant name. The mutants share their baseline runs."""
    bugs = [MUTANTS[name] for name in names]
    return {found.name: found for found in hunt_all(bugs, seeds_for(names))}


@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("name", chosen())
def test_the_mutant_is_found(name: str) -> None:
    found = hunts(tuple(MUTANTS) if os.environ.get(ALL) else (name,))[name]
    measurements.report_measurements(
        f"mutant: {name}", seeds=found.seeds, breaks=found.invariant or "nothing"
    )
    assert found.unsound == ()
    assert found.seed is not None
    assert not found.invariant.startswith("raised-"), "what is planted does not fit the code"


def values(places: list[Place]) -> list[object]:
    return [vars(owner).get(name) for owner, name, _ in places]


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_patches_are_applied_and_then_reverted(name: str) -> None:
    places = list(MUTANTS[name].places())
    before = values(places)
    with planted(MUTANTS[name]):
        assert all(here is not there for here, there in zip(values(places), before, strict=True))
    assert values(places) == before


def test_mutant_is_reverted_when_the_run_raises() -> None:
    before = WriteOp._is_met
    with pytest.raises(KeyError), planted(MUTANTS["a replica and its fallback count as two"]):
        assert WriteOp._is_met is not before
        raise KeyError
    assert WriteOp._is_met is before


def test_a_function_is_replaced_wherever_it_was_imported() -> None:
    found = everywhere(merge.sync, merge.sync)
    owners = {getattr(owner, "__name__", "") for owner, _, _ in found}
    assert {
        "kvnode.core.versions.merge",
        "kvnode.core.replica.replica",
        "kvnode.core.quorum.replies",
    } <= owners
    assert not any(name.startswith("tests.") for name in owners)


def test_mutant_is_relevant_only_if_a_function_that_it_replaces_is_called() -> None:
    called, idle = MUTANTS["a sibling dropped"], MUTANTS["expiry ignored"]
    with noted([called, idle]) as matter:
        assert matter == set()
        merge.sync(dvvset.EMPTY, dvvset.EMPTY)
    assert matter == {called.name}


def test_mutant_that_replaces_a_non_function_is_always_relevant() -> None:
    bug = MUTANTS["node clock kept after records were lost"]
    with noted([bug]) as matter:
        assert matter == {bug.name}


HARMLESS = Mutant("harmless", "nothing", lambda: [(WriteOp, "uncertain", WriteOp.uncertain)])


@pytest.mark.slow
def test_a_mutant_that_breaks_nothing_is_not_found() -> None:
    found = hunt(HARMLESS, [4, 77])  # only the first plan calls the patched code
    assert (found.seeds, found.seed, found.unsound) == (2, None, ())
    assert "not found" in found.row


@pytest.mark.slow
def test_plan_that_fails_without_the_mutant_does_not_count_as_finding_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with planted(MUTANTS["repair overwrites"]):  # plays a bug in the store itself
        found = hunt(HARMLESS, [MUTANTS["repair overwrites"].seed])
    assert found.seed is None
    assert found.unsound != ()


@pytest.mark.slow
def test_a_mutant_that_is_not_found_fails_the_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(MUTANTS, "harmless", HARMLESS)
    assert mutants.main(["harmless", "--seeds", "1"]) == 1
    assert "| harmless | 1 | not found |" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        mutants.main(["armless"])
    assert "no mutant 'armless'" in capsys.readouterr().err


def test_result_row_shows_the_seed_count_and_the_broken_invariant() -> None:
    found = Hunt("a bug", 7, 7, "1-acknowledged-kept", took_s=3.2)
    assert found.row == "| a bug | 7 | 1-acknowledged-kept | 3 s |"


def test_mutant_sample_keeps_the_order_of_the_list() -> None:
    some = sample(list(MUTANTS), 5, 1)
    assert some == [name for name in MUTANTS if name in some]
    assert len(some) == 5


def test_recorded_seed_of_every_mutant_is_within_the_seed_limit() -> None:
    assert max(bug.seed for bug in MUTANTS.values()) <= SEEDS


def test_sampled_mutant_is_first_tried_with_the_seed_that_last_found_it() -> None:
    rare = "an aborted exchange counts as complete"
    seeds = seeds_for((rare,))
    assert seeds[0] == MUTANTS[rare].seed > 5
    assert sorted(seeds) == seeds_for(tuple(MUTANTS)) == [*range(1, SEEDS + 1)]
