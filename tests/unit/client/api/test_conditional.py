"""put_if, delete_if, get_latest and next_number: arguments, results and resolving Uncertain."""

from __future__ import annotations

import asyncio
import math
import pickle

import pytest

import kvclient
from kvclient import ConditionFailed, InvalidRequest, Uncertain
from kvproto.formats.conditional import NUMBER_MAX, decode_request, encode_request
from kvproto.formats.expiry import NEVER
from kvproto.formats.parts import MARK, whole
from kvproto.formats.reserved import MANIFEST_MARK
from tests.support.fakes.registers import (
    FORGET,
    LOSE_REQUEST,
    LOSE_RESPONSE,
    AsyncRegisters,
    Registers,
)


@pytest.fixture
def nodes():
    return Registers()


@pytest.fixture
def keys(nodes):
    return kvclient.Keyspace(nodes, "default", None)


def uncertain(call, *arguments, **options):
    with pytest.raises(Uncertain) as caught:
        call(*arguments, **options)
    return caught.value


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({}, InvalidRequest),
        ({"absent": True, "version": 3}, InvalidRequest),
        ({"absent": False}, InvalidRequest),
        ({"absent": 1}, TypeError),
        ({"version": 0}, InvalidRequest),
        ({"version": 1 << 64}, InvalidRequest),
        ({"version": True}, TypeError),
        ({"equals": "text"}, TypeError),
        ({"absent": True, "exclusive": "yes"}, TypeError),
        ({"absent": True, "keep_ttl": 1}, TypeError),
        ({"absent": True, "ttl": math.nan}, InvalidRequest),
    ],
)
def test_invalid_arguments_are_rejected_before_anything_is_sent(nodes, keys, options, error):
    with pytest.raises(error):
        keys.put_if("k", b"v", **options)
    assert nodes.requests == []


def test_empty_value_is_a_value_and_a_condition(keys):
    version = keys.put_if("k", b"", absent=True)
    assert keys.get_latest("k") == (b"", version, 0)
    assert keys.delete_if("k", equals=b"") > version


def test_condition_failed_has_the_current_version_and_value(keys):
    with pytest.raises(ConditionFailed, match="does not exist") as failed:
        keys.put_if("k", b"v", present=True)
    assert (failed.value.version, failed.value.value) == (0, None)
    version = keys.put_if("k", b"v", absent=True)
    with pytest.raises(ConditionFailed, match=f"has version {version}, not 5") as failed:
        keys.delete_if("k", version=5)
    copy = pickle.loads(pickle.dumps(failed.value))
    assert (copy.version, copy.value, copy.outcome) == (version, b"v", "not applied")


@pytest.mark.parametrize("value", [MARK + b"?", whole(MARK), MANIFEST_MARK + b"?"])
def test_value_with_the_reserved_prefix_is_returned_and_compared_unchanged(nodes, keys, value):
    keys.put_if("k", value, absent=True)
    assert not nodes.value(b"k").startswith(MANIFEST_MARK)
    assert keys.get_latest("k").value == value
    with pytest.raises(ConditionFailed) as failed:
        keys.put_if("k", b"other", absent=True)
    assert failed.value.value == value
    keys.delete_if("k", equals=value)


def test_sequence_starts_at_one_and_never_expires(nodes, keys):
    assert [keys.next_number("n") for _ in range(3)] == [1, 2, 3]
    assert {(each.ttl_ms, each.is_exclusive) for each in nodes.requests} == {(NEVER, True)}


@pytest.mark.parametrize("value", [b"text", b"%d" % NUMBER_MAX])
def test_sequence_needs_an_integer_below_the_limit(keys, value):
    keys.put_if("n", value, absent=True)
    with pytest.raises(InvalidRequest, match="not an integer, or has reached"):
        keys.next_number("n")


@pytest.mark.parametrize("fault", [LOSE_REQUEST, LOSE_RESPONSE])
def test_resolve_returns_the_result_and_the_write_is_applied_once(nodes, keys, fault):
    nodes.faults += [fault, fault]
    error = uncertain(keys.next_number, "n")
    assert uncertain(error.resolve).resolve() == 1
    assert keys.next_number("n") == 2


def test_resolve_raises_condition_failed_if_another_write_came_first(nodes, keys):
    nodes.faults.append(LOSE_REQUEST)
    error = uncertain(keys.put_if, "k", b"mine", absent=True)
    assert not error.retry_safe
    keys.put_if("k", b"theirs", absent=True)
    with pytest.raises(ConditionFailed):
        error.resolve()


def test_resolve_stays_uncertain_once_the_receipt_is_gone(nodes, keys):
    nodes.faults.append(FORGET)
    uncertain(uncertain(keys.put_if, "k", b"v", absent=True).resolve)


def test_uncertain_without_its_call_cannot_be_resolved(nodes, keys):
    nodes.faults.append(LOSE_RESPONSE)
    unpickled = pickle.loads(pickle.dumps(uncertain(keys.put_if, "k", b"v", absent=True)))
    for error in (Uncertain("timed out"), unpickled):
        assert "cannot be resolved" in str(uncertain(error.resolve))


def test_resolve_is_awaitable_on_the_async_client():
    async def calls():
        nodes = AsyncRegisters()
        keys = kvclient.AsyncKeyspace(nodes, "default", None)
        nodes.faults.append(LOSE_RESPONSE)
        with pytest.raises(Uncertain) as caught:
            await keys.put_if("k", b"v", absent=True)
        assert await caught.value.resolve() == (await keys.get_latest("k")).version

    asyncio.run(calls())


def test_json_view_encodes_conditions_and_decodes_results(nodes, keys):
    view = keys.as_json()
    view.put_if("k", None, absent=True)
    version = view.put_if("k", {"a": 1}, equals=None)
    assert view.get_latest("k") == ({"a": 1}, version, 0)
    nodes.faults.append(LOSE_REQUEST)
    with pytest.raises(ConditionFailed) as failed:
        uncertain(view.delete_if, "k", equals={"a": 2}).resolve()
    assert failed.value.value == {"a": 1}
    view.delete_if("k", equals={"a": 1})
    assert view.get_latest("k") is None


def test_value_in_another_format_does_not_hide_condition_failed(keys):
    version = keys.put_if("k", b"\xff", absent=True)
    with pytest.raises(ConditionFailed) as failed:
        keys.as_text().put_if("k", "text", absent=True)
    assert (failed.value.version, failed.value.value) == (version, None)


def test_keep_ttl_is_sent_in_the_request(nodes, keys):
    keys.put_if("k", b"1", absent=True, ttl=60)
    keys.put_if("k", b"2", present=True, keep_ttl=True)
    keys.as_json().put_if("k", 3, present=True, keep_ttl=True)
    sent = [decode_request(encode_request(each)) for each in nodes.requests]
    assert [each.keep_ttl for each in sent] == [False, True, True]


def test_uncertain_says_once_that_the_write_may_have_been_applied(nodes, keys):
    nodes.faults += [LOSE_REQUEST, LOSE_RESPONSE]
    error = uncertain(keys.put_if, "k", b"v", absent=True)
    for each in (error, uncertain(error.resolve), pickle.loads(pickle.dumps(error))):
        assert str(each).count("the write may have been applied") == 1


def test_sequence_error_names_the_key_and_shows_the_value_shortened_and_escaped(keys):
    keys.put_if("orders", b"\x1b\n" + b"x" * 5000, absent=True)
    with pytest.raises(InvalidRequest, match=r"'orders'.*'\\x1b\\x0ax{58}'\.\.\. \(5,002 bytes\)$"):
        keys.next_number("orders")
    entries = keys.collection("shop")
    entries.put_if("n", b"text", absent=True)
    with pytest.raises(InvalidRequest, match=r"'n' in collection 'shop'.*it is 'text'$"):
        entries.next_number("n")
