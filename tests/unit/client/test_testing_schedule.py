"""Tests of generating, parsing and validating fault schedules."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient.testing.files import KitError
from kvclient.testing.schedule import (
    CHANGES,
    HARMLESS,
    KINDS,
    Fault,
    by_chance,
    excess,
    newcomers_of,
    nodes_of,
    parse,
    render,
)

IDS = ("n1", "n2", "n3", "n4", "n5")
CHOSEN = st.lists(st.sampled_from(KINDS), min_size=1, unique=True)


def schedule(seed: int, kinds: list[str], *, is_hard: bool = False) -> list[Fault]:
    return by_chance(
        seed, IDS, kinds=kinds, seconds=100, every_s=10, for_s=5, is_hard=is_hard
    )  # fmt: skip


@pytest.mark.slow
@given(st.integers(), CHOSEN)
def test_generated_schedule_is_survivable_and_ends_in_time(seed: int, kinds: list[str]) -> None:
    faults = schedule(seed, kinds)
    assert faults
    assert excess(faults, missing=1) is None
    assert max(fault.end_s for fault in faults) <= 100
    assert {fault.kind for fault in faults} <= set(kinds)
    assert len({fault.nodes for fault in faults if fault.kind == "wipe"}) <= 1


@pytest.mark.slow
@given(st.integers(), CHOSEN, st.booleans())
def test_generated_schedule_is_reproducible_and_round_trips_through_a_file(
    seed: int, kinds: list[str], is_hard: bool
) -> None:
    faults = schedule(seed, kinds, is_hard=is_hard)
    assert schedule(seed, kinds, is_hard=is_hard) == faults
    assert parse("\n".join(render(faults)), IDS) == faults


@pytest.mark.slow
@given(st.integers(), CHOSEN)
def test_at_most_two_changes_overlap_and_on_different_nodes(seed: int, kinds: list[str]) -> None:
    changes = [each for each in schedule(seed, kinds) if each.kind in CHANGES]
    for change in changes:
        beside = [each for each in changes if each.at_s < change.at_s < each.end_s]
        assert len(beside) <= 1
        assert not {*change.nodes} & {name for each in beside for name in each.nodes}


def test_adding_changes_does_not_alter_the_faults_of_a_seed() -> None:
    both = schedule(7, ["wipe", "halves", *CHANGES])
    assert [each for each in both if each.kind not in CHANGES] == schedule(7, ["wipe", "halves"])
    (wiped,) = {each.nodes for each in both if each.kind == "wipe"}
    assert not [each for each in both if each.kind in CHANGES and wiped[0] in each.nodes]


def test_joined_spare_nodes_also_get_faults() -> None:
    faults = [each for seed in range(50) for each in schedule(seed, ["kill", "add"])]
    assert {*newcomers_of(IDS)} & {each.nodes[0] for each in faults if each.kind == "kill"}


def test_hard_schedule_has_overlapping_faults() -> None:
    assert excess(schedule(1, ["kill", "pause"], is_hard=True), missing=1) is not None


@pytest.mark.slow
@given(st.integers(), st.sampled_from(KINDS))
def test_generated_fault_names_as_many_nodes_as_its_kind_takes(seed: int, kind: str) -> None:
    for fault in schedule(seed, [kind]):
        assert len(set(fault.nodes)) == nodes_of(kind)
        assert (fault.amount_ms != 0) <= (kind in HARMLESS)


def fault(kind: str, *nodes: str, at: float = 0.0) -> Fault:
    return Fault(at_s=at, kind=kind, nodes=nodes)


@pytest.mark.parametrize(
    ("faults", "is_too_much"),
    [
        ([fault("kill", "n1"), fault("kill", "n2", at=5)], False),
        ([fault("kill", "n1"), fault("kill", "n2", at=4.9)], True),
        ([fault("kill", "n1"), fault("pause", "n1", at=1)], False),
        ([fault("kill", "n1"), fault("slow", "n2", at=1), fault("skew", "n3", at=1)], False),
        ([fault("cut", "n1", "n2"), fault("isolate", "n1", at=1)], False),
        ([fault("cut", "n1", "n2"), fault("wipe", "n2", at=1)], True),
        ([fault("halves")], False),
        ([fault("halves"), fault("kill", "n1", at=1)], True),
        ([fault("halves"), fault("ring", at=1)], True),
    ],
)
def test_excess_reports_faults_beyond_what_a_quorum_survives(
    faults: list[Fault], is_too_much: bool
) -> None:
    assert (excess(faults, missing=1) is not None) == is_too_much


def test_partition_is_excessive_if_no_replica_may_be_missing() -> None:
    assert excess([fault("halves")], missing=0) is not None
    assert excess([fault("slow", "n1")], missing=0) is None


def test_two_concurrent_faults_are_allowed_if_the_quorum_survives_them() -> None:
    both = [fault("kill", "n1"), fault("kill", "n2")]
    assert excess(both, missing=2) is None
    assert "--hard" in str(excess(both, missing=1))


TOML = """
[[fault]]
at_s = 20
kind = "cut"
nodes = ["n1", "n2"]
[[fault]]
at_s = 10
kind = "slow"
nodes = ["n3"]
for_s = 2.5
amount_ms = 200
"""


def test_toml_schedule_is_parsed_and_sorted_by_time() -> None:
    slow, cut = parse(TOML, IDS)
    assert slow == Fault(at_s=10, kind="slow", nodes=("n3",), for_s=2.5, amount_ms=200)
    assert (cut.end_s, str(cut), str(slow)) == (25, "cut n1 to n2", "slow n3 by 200 ms")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "1 to"),
        ("[[fault]", "invalid schedule"),
        ("{nonsense", "invalid schedule"),
        ("fault = 3", "invalid schedule"),
        (json.dumps({"kind": "kill", "nodes": ["n1"]}), "missing the key at_s"),
        (json.dumps({"at_s": 1}), "missing the key kind"),
        (json.dumps({"at_s": 1, "kind": "flood"}), "unknown kind of fault 'flood'"),
        (json.dumps({"at_s": 1, "kind": "kill", "nodes": ["n9"]}), "unknown node 'n9'"),
        (json.dumps({"at_s": 1, "kind": "kill"}), "takes 1 distinct nodes, got 0"),
        (json.dumps({"at_s": 1, "kind": "cut", "nodes": ["n1", "n1"]}), "takes 2"),
        (json.dumps({"at_s": -1, "kind": "halves"}), "0 or more seconds"),
        (json.dumps({"at_s": 1, "kind": "halves", "for_s": 0}), "its duration"),
        (json.dumps({"at_s": 1, "kind": "slow", "nodes": ["n1"]}), "slow needs amount_ms, above 0"),
        (json.dumps({"at_s": 1, "kind": "slow-disk", "nodes": ["n1"], "amount_ms": -5}), "above 0"),
        (json.dumps({"at_s": 1, "kind": "skew", "nodes": ["n1"], "amount_ms": 0}), "not 0"),
        (json.dumps({"at_s": "soon", "kind": "halves"}), "invalid schedule"),
        (json.dumps({"at_s": 1, "kind": "halves", "until": 3}), "unknown key 'until'"),
        (json.dumps({"at_s": 1, "kind": "add", "nodes": ["n2"]}), "joining node must be n6 or n7"),
        (json.dumps({"at_s": 1, "kind": "remove", "nodes": ["n6"]}), "joining node must be"),
        (json.dumps({"at_s": 1, "kind": "replace", "nodes": ["n6", "n2"]}), "joining node must be"),
    ],
)
def test_invalid_schedule_is_refused_with_the_reason(text: str, expected: str) -> None:
    with pytest.raises(KitError, match=expected):
        parse(text, IDS)


def test_overlapping_or_impossible_faults_are_refused() -> None:
    with pytest.raises(KitError, match="would overlap"):
        by_chance(1, IDS, kinds=["kill"], seconds=60, every_s=5, for_s=5)
    with pytest.raises(KitError, match="needs 4 nodes"):
        by_chance(1, IDS[:3], kinds=["ring"], seconds=60, every_s=9, for_s=5)
    with pytest.raises(KitError, match="requires at least 4 nodes"):
        by_chance(1, IDS[:3], kinds=["remove"], seconds=60, every_s=9, for_s=5)
    with pytest.raises(KitError, match="unknown kind"):
        by_chance(1, IDS, kinds=["flood"], seconds=60, every_s=9, for_s=5)
