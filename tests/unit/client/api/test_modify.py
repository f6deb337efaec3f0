"""modify: results, TTLs, conflicts, uncertain writes and the timeout."""

import asyncio
import json
import math
from dataclasses import dataclass

import pytest

import kvclient
from kvclient._api import modification
from kvproto.formats.conditional import ConditionalRequest
from tests.support.fakes.registers import (
    FORGET,
    LOSE_REQUEST,
    LOSE_RESPONSE,
    REFUSE,
    START_MS,
    AsyncRegisters,
    Registers,
)


@pytest.fixture
def nodes(monkeypatch):
    made = Registers()
    monkeypatch.setattr(modification, "monotonic", lambda: made.now)
    monkeypatch.setattr(modification, "sleep", made.sleep)
    return made


@pytest.fixture
def keys(nodes):
    return kvclient.Keyspace(nodes, "default", None)


@pytest.fixture
def numbers(keys):
    return keys.as_json()


def add_one(number):
    return (number or 0) + 1


def overtaken(numbers, times):
    """Return an increment during whose first calls another client adds 100."""
    calls = []

    def change(number):
        calls.append(number)
        if len(calls) <= times:
            condition = {"absent": True} if number is None else {"equals": number}
            numbers.put_if("k", (number or 0) + 100, **condition)
        return add_one(number)

    return change


def test_keyspaces_collections_and_views_create_change_and_delete_a_value(keys):
    for raw in (keys, keys.collection("c")):
        assert raw.modify("k", lambda old: old or b"") == b""
        assert raw.as_text().modify("k", lambda old: old + "7") == "7"
        assert raw.as_json().modify("k", lambda old: (old, 8)) == [7, 8]
        assert raw.get_latest("k").value == b"[7,8]"
        assert raw.modify("k", lambda _: kvclient.DELETE) is None
        assert raw.get_latest("k") is None


@pytest.mark.parametrize(
    ("options", "when_created", "when_changed"),
    [
        ({}, 0, 50),
        ({"ttl": 60}, 60, 60),
        ({"ttl": 60, "keep_ttl": True}, 60, 50),
        ({"ttl": math.inf}, 0, 0),
    ],
)
def test_the_ttl_is_kept_unless_one_is_given(numbers, options, when_created, when_changed):
    numbers.put_if("old", 1, absent=True, ttl=50)
    for key, seconds in (("new", when_created), ("old", when_changed)):
        numbers.modify(key, add_one, **options)
        assert numbers.get_latest(key).expires_ms == (seconds and START_MS + 1000 * seconds)


@pytest.mark.parametrize("stored", [b"[1]", b"[ 1 ]"])
def test_a_function_that_returns_its_argument_changes_not_even_the_ttl(numbers, stored):
    version = numbers.raw.put_if("k", stored, absent=True)
    assert numbers.modify("k", lambda old: old or [2], ttl=5) == [1]
    assert numbers.modify("absent", lambda old: old, ttl=5) is None
    assert (numbers.get_latest("k"), numbers.get_latest("absent")) == (([1], version, 0), None)
    assert numbers.modify("k", lambda old: old.append(2) or old, ttl=5) == [1, 2]


def test_a_function_that_forgets_to_return_is_refused(numbers):
    numbers.put_if("k", [1], absent=True)
    with pytest.raises(TypeError, match="DELETE"):
        numbers.modify("k", lambda old: old.append(2))
    assert numbers.get_latest("k").value == [1]


def test_the_blocking_client_refuses_a_coroutine_function(numbers):
    with pytest.raises(TypeError, match="AsyncClient"):
        numbers.modify("k", lambda _: asyncio.sleep(0))


@pytest.mark.parametrize("error", [LookupError, kvclient.ConditionFailed, kvclient.Uncertain])
def test_an_error_of_the_function_reaches_the_caller(nodes, numbers, error):
    def refuse(_):
        raise error("sold out")

    with pytest.raises(error, match="sold out"):
        numbers.modify("k", refuse)
    assert len(nodes.requests) == 2


@pytest.fixture(params=[b"0", None, b"not JSON"])
def unchosen(request, nodes, numbers):
    """Store 5, and let plain gets see a failed proposal that has the same version."""
    numbers.put_if("k", 5, absent=True)
    nodes.unchosen[b"k"] = nodes.keys[b"k"]._replace(value=request.param)


@pytest.mark.usefixtures("unchosen")
@pytest.mark.parametrize(
    ("change", "result"),
    [
        (add_one, 6),
        (lambda old: old, 5),
        (lambda old: 10 // old, 2),
        (lambda old: old + 1 if old else kvclient.DELETE, 6),
    ],
)
def test_no_result_or_error_comes_from_a_proposal_that_failed(numbers, change, result):
    assert numbers.modify("k", change) == numbers.get_latest("k").value == result


def test_a_change_takes_one_plain_get_and_one_conditional_write(nodes, numbers):
    assert [numbers.modify("k", add_one) for _ in range(2)] == [1, 2]
    assert [isinstance(each, ConditionalRequest) for each in nodes.requests] == [False, True] * 2


def test_a_failed_plain_get_does_not_fail_the_call(nodes, numbers):
    numbers.put_if("k", 5, absent=True)
    nodes.faults.append(REFUSE)
    assert numbers.modify("k", add_one) == 6


@pytest.mark.parametrize(
    "options", [{"change": 1}, {"ttl": -1}, {"keep_ttl": 1}, {"timeout": 0}, {"key": ""}]
)
def test_invalid_arguments_are_rejected_before_anything_is_sent(nodes, numbers, options):
    with pytest.raises((TypeError, kvclient.InvalidRequest)):
        numbers.modify(**{"key": "k", "change": add_one} | options)
    assert nodes.requests == []


def test_a_model_keeps_the_fields_that_its_class_lacks(keys):
    @dataclass
    class Seat:
        owner: str

    keys.put_if("k", b'{"owner": "", "row": 7}', absent=True)
    assert keys.as_model(Seat).modify("k", lambda _: Seat("ada")) == Seat("ada")
    assert json.loads(keys.get_latest("k").value) == {"owner": "ada", "row": 7}


@pytest.mark.parametrize("times", [1, 2, 5])
def test_a_conflict_repeats_the_function_with_the_new_value(numbers, times):
    assert numbers.modify("k", overtaken(numbers, times)) == 100 * times + 1


def test_endless_conflicts_back_off_and_time_out_without_a_write(nodes, numbers):
    with pytest.raises(kvclient.Timeout) as caught:
        numbers.modify("k", overtaken(numbers, math.inf), timeout=2)
    assert caught.value.outcome == "not applied" and 1 < nodes.now <= 2
    assert numbers.get_latest("k").value % 100 == 0 and len(nodes.requests) < 500


def test_a_function_that_outlasts_the_timeout_is_not_written(nodes, numbers):
    with pytest.raises(kvclient.Timeout, match="function"):
        numbers.modify("k", lambda _: nodes.sleep(6) or 1)
    assert numbers.get_latest("k") is None


@pytest.mark.parametrize("fault", [LOSE_REQUEST, LOSE_RESPONSE])
def test_an_uncertain_write_is_resolved_and_counts_once(nodes, numbers, fault):
    nodes.faults.extend([None, fault, REFUSE, fault])
    assert numbers.modify("k", add_one) == numbers.get_latest("k").value == 1


@pytest.mark.parametrize("fault", [LOSE_REQUEST, LOSE_RESPONSE])
@pytest.mark.parametrize("others", [0, 1])
def test_resolve_continues_a_call_that_ran_out_of_time(nodes, numbers, fault, others):
    nodes.faults.extend([None, fault, *[REFUSE] * 1000])
    with pytest.raises(kvclient.Uncertain) as first:
        numbers.modify("k", add_one)
    with pytest.raises(kvclient.Uncertain) as second:
        first.value.resolve(timeout=1)
    assert not first.value.retry_safe and not second.value.retry_safe and nodes.now <= 6
    nodes.faults.clear()
    for _ in range(others):
        numbers.modify("k", add_one)
    assert second.value.resolve() == (1 if fault == LOSE_RESPONSE else 1 + others)
    assert numbers.get_latest("k").value == 1 + others


def test_a_write_whose_outcome_is_forgotten_is_not_repeated(nodes, numbers):
    nodes.faults.extend([None, FORGET])
    with pytest.raises(kvclient.Uncertain):
        numbers.modify("k", add_one)
    assert numbers.get_latest("k").value == 1


def test_a_burst_of_coroutines_takes_turns_instead_of_conflicting():
    nodes = AsyncRegisters()
    numbers = kvclient.AsyncKeyspace(nodes, "default", None).as_json()

    async def change(number):
        await asyncio.sleep(0)
        return add_one(number)

    async def burst():
        return await asyncio.gather(*(numbers.modify("k", change) for _ in range(50)))

    assert asyncio.run(burst()) == [*range(1, 51)]
    assert len(nodes.requests) == 100
