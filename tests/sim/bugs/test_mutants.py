"""Mutants fit the code and are removed again, and the search reports only real detections."""

from __future__ import annotations

import pytest

from kvnode.core import constants
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.versions import dvvset, merge
from tests.sim import mutants
from tests.sim.bugs.planted import Mutant, Place, everywhere, noted, planted
from tests.sim.bugs.registry import HISTORIES, MUTANTS, SEEDED
from tests.sim.mutants import SEEDS, hunt

pytestmark = pytest.mark.slow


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
    before = WriteOp.is_met
    with pytest.raises(KeyError), planted(MUTANTS["a replica and its fallback count as two"]):
        assert WriteOp.is_met is not before
        raise KeyError
    assert WriteOp.is_met is before


def test_a_function_is_replaced_wherever_it_was_imported() -> None:
    found = everywhere(merge.sync, merge.sync)
    owners = {getattr(owner, "__name__", "") for owner, _, _ in found}
    assert {
        "kvnode.core.versions.merge",
        "kvnode.core.replica.replica",
        "kvnode.core.requests.quorum.replies",
    } <= owners
    assert not any(name.startswith("tests.") for name in owners)


def test_mutant_is_relevant_only_if_a_function_that_it_replaces_is_called() -> None:
    called, idle = MUTANTS["a sibling dropped"], MUTANTS["expiry ignored"]
    with noted([called, idle]) as matter:
        assert matter == set()
        merge.sync(dvvset.EMPTY, dvvset.EMPTY)
    assert matter == {called.name}


def test_mutant_that_replaces_a_non_function_is_always_relevant() -> None:
    bug = Mutant("another constant", "nothing", lambda: [(constants, "PAGE_KEYS", 1)])
    with noted([bug]) as matter:
        assert matter == {bug.name}


HARMLESS = Mutant("harmless", "nothing", lambda: [(WriteOp, "uncertain", WriteOp.uncertain)])


@pytest.mark.long
def test_a_mutant_that_breaks_nothing_is_not_found() -> None:
    found = hunt(HARMLESS, [4, 77])  # only the first plan calls the patched code
    assert (found.seeds, found.seed, found.unsound) == (2, None, ())
    assert "not found" in found.row


def test_plan_that_fails_without_the_mutant_does_not_count_as_finding_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with planted(MUTANTS["repair overwrites"]):  # plays a bug in the store itself
        found = hunt(HARMLESS, [MUTANTS["repair overwrites"].seed])
    assert found.seed is None
    assert found.unsound != ()


@pytest.mark.long
def test_a_mutant_that_is_not_found_fails_the_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(MUTANTS, "harmless", HARMLESS)
    assert mutants.main(["harmless", "--seeds", "1"]) == 1
    assert "| harmless | 1 | not found |" in capsys.readouterr().out


def test_every_mutant_has_either_a_seed_within_the_limit_or_one_history() -> None:
    scripted = [name for history in HISTORIES for name in history.finds]
    assert sorted([*SEEDED, *scripted]) == sorted(MUTANTS)
    assert max(MUTANTS[name].seed for name in SEEDED) <= SEEDS
