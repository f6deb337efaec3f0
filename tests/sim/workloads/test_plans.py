"""Plans survive a JSON round trip, and their items are independent of each other."""

from __future__ import annotations

from itertools import islice

import pytest

from kvnode.core.ring.topology import Durability
from tests.sim.workloads import knobs
from tests.sim.workloads.cleanup_workloads import KINDS as CLEANUP_KINDS
from tests.sim.workloads.conditional_workloads import KINDS
from tests.sim.workloads.generate import (
    CLEANUP_SEEDS,
    CLOCK_SEEDS,
    CONDITIONAL_SEEDS,
    FEED_SEEDS,
    GROUP_SEEDS,
    RACK_SEEDS,
    REGION_SEEDS,
    RETRY_SEEDS,
    SICKNESS_SEEDS,
    SINGLE_FAULT_SEEDS,
    TYPED_SEEDS,
    generate,
    seeds_from,
)
from tests.sim.workloads.plan import Plan

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "seed",
    [
        *range(20),
        *range(CONDITIONAL_SEEDS, CONDITIONAL_SEEDS + 3),
        CLEANUP_SEEDS,
        TYPED_SEEDS,
        FEED_SEEDS,
        REGION_SEEDS,
        CLOCK_SEEDS,
        SICKNESS_SEEDS,
        *range(GROUP_SEEDS, GROUP_SEEDS + 7),
        RACK_SEEDS,
        SINGLE_FAULT_SEEDS,
        RETRY_SEEDS,
    ],
)
def test_plan_survives_a_json_round_trip(seed: int) -> None:
    plan = generate(seed)

    assert Plan.from_json(plan.to_json()) == plan


def test_the_same_seed_gives_the_same_plan_and_another_one_does_not() -> None:
    assert generate(7) == generate(7)
    assert generate(7).operations != generate(8).operations


def test_a_plan_of_another_format_is_refused() -> None:
    with pytest.raises(ValueError, match="format"):
        Plan.from_json('{"format": 99}')


def test_plan_items_can_be_removed_or_selected_by_id() -> None:
    plan = generate(7)

    fewer = plan.without(["o1", "f0"])

    assert set(plan.items()) - set(fewer.items()) == {"o1", "f0"}
    assert plan.only(["o1", "f0"]).items() == ["o1", "f0"]


@pytest.mark.parametrize("name", [name for name in knobs.OTHERS if name.startswith("core ")])
def test_every_core_knob_names_an_existing_constant(name: str) -> None:
    with knobs.tuned({name: knobs.OTHERS[name][0]}):
        pass


def test_unknown_knob_or_missing_constant_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="no knob"), knobs.tuned({"core NO_SUCH": 1}):
        pass
    monkeypatch.setitem(knobs.OTHERS, "core NO_SUCH", (1,))
    with pytest.raises(ValueError, match="no NO_SUCH"), knobs.tuned({"core NO_SUCH": 1}):
        pass


def test_some_plans_put_and_get_several_keys_in_one_call() -> None:
    many = [item for seed in range(20) for item in generate(seed).operations if item.beside]
    assert {item.kind for item in many} == {"put_many", "get_many"}
    assert all(item.key not in item.beside for item in many)


def test_some_plans_have_a_keyspace_with_periodic_durability() -> None:
    durabilities = {space.durability for seed in range(40) for space in generate(seed).keyspaces}
    assert durabilities == {*Durability}


def test_conditional_calls_and_counter_cleanup_have_their_own_seeds() -> None:
    def kinds(first: int) -> set[str]:
        return {
            item.kind for seed in range(first, first + 20) for item in generate(seed).operations
        }

    assert kinds(CONDITIONAL_SEEDS) >= KINDS.keys()
    assert kinds(1).isdisjoint(KINDS)
    assert kinds(CLEANUP_SEEDS) >= {*CLEANUP_KINDS}
    assert (kinds(1) | kinds(CONDITIONAL_SEEDS)).isdisjoint(CLEANUP_KINDS)


def test_long_run_includes_every_kind_of_plan() -> None:
    high = CONDITIONAL_SEEDS
    assert [*islice(seeds_from(7), 6)] == [7, 8, high + 8, 9, 10, high + 10]
    firsts = (high, CLEANUP_SEEDS, TYPED_SEEDS, FEED_SEEDS, REGION_SEEDS, CLOCK_SEEDS)
    firsts += (SICKNESS_SEEDS, GROUP_SEEDS, RACK_SEEDS, SINGLE_FAULT_SEEDS, RETRY_SEEDS)
    assert [*islice(seeds_from(7), 22)][-11:] == [first + 14 for first in firsts]
    assert [*islice(seeds_from(high), 3)] == [high, high + 1, high + 2]
