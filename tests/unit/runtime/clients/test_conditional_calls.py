"""Conditional calls through the executor and through the unary call `KV.Conditional`."""

from __future__ import annotations

import os
from dataclasses import replace

import grpc
import pytest

from kvnode.core.messages.events import ErrorCode, Failure, Outcome, PutResult
from kvnode.core.writes.put import Put
from kvnode.runtime.clients import conditional_calls
from kvnode.runtime.clients.requests import ConditionalCall, UnresolvedWrite, Write
from kvnode.runtime.pump import wall_ms
from kvproto import kv_pb2 as pb
from kvproto.formats.conditional import (
    Action,
    Condition,
    ConditionalRequest,
    ConditionalResult,
    Verdict,
    encode_result,
)
from kvproto.formats.reasons import Reason
from tests.support.fakes.executor_host import ScriptedHost
from tests.unit.runtime.builders import ALONE, Site, auto_sync
from tests.unit.runtime.clients.builders import Unary

CALL = ConditionalCall("", b"k", ConditionalRequest(Action.PUT, Condition.ABSENT, b"v"))
READ = ConditionalCall("", b"k", ConditionalRequest(Action.READ))
LOST = Failure(0, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, "the link was lost", 0, ())
DOWN = Failure(0, ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED, "no quorum", 0, ())
ENABLED = replace(ALONE, has_conditional_writes=True)


def verdict(kind, version=7):
    return PutResult(0, b"", (1,), 0, 0, encode_result(ConditionalResult(kind, version)))


def attempts(host):
    """Return the number of each attempt's write id and timestamp, and its `is_first`."""
    identities = [*dict.fromkeys((each.write_id, each.timestamp) for each in host.writes)]
    return [
        (identities.index((each.write_id, each.timestamp)), each.operation.request.is_first)
        for each in host.writes
    ]


@pytest.fixture(autouse=True)
def _no_backoff(monkeypatch):
    monkeypatch.setattr(conditional_calls, "_FIRST_BACKOFF_S", 0)


@pytest.mark.parametrize(
    ("script", "expected", "sent"),
    [
        ([verdict(Verdict.WON)], Verdict.WON, [(0, True)]),
        ([verdict(Verdict.UNRECORDED)], Verdict.FAILED, [(0, True)]),
        ([LOST, DOWN, verdict(Verdict.WON)], Verdict.WON, [(0, True), (0, False), (0, False)]),
        ([LOST, verdict(Verdict.FAILED)], Verdict.FAILED, [(0, True), (0, False)]),
        (
            [verdict(Verdict.FORGOTTEN), LOST, verdict(Verdict.WON)],
            Verdict.WON,
            [(0, True), (1, True), (1, False)],
        ),
    ],
)
def test_the_executor_follows_the_rules_for_attempts(script, expected, sent):
    host = ScriptedHost(*script)
    (result,) = host.execute(CALL)
    assert (result.verdict, attempts(host), host.open_sessions) == (expected, sent, 0)


def test_a_forgotten_first_attempt_is_repeated_above_the_horizon():
    horizon = (wall_ms() + 5_000) << 16
    host = ScriptedHost(verdict(Verdict.FORGOTTEN, horizon), verdict(Verdict.WON))
    host.execute(CALL)
    assert host.writes[1].write_id != host.writes[0].write_id
    assert host.writes[1].timestamp > horizon


def test_a_forgotten_first_attempt_is_not_repeated_after_the_end_of_its_command():
    until = (wall_ms() + 5_000) << 16
    host = ScriptedHost(verdict(Verdict.FORGOTTEN, until), verdict(Verdict.WON))
    (result,) = host.execute(CALL._replace(until=until))
    assert len(host.writes) == 1
    assert (result.outcome, result.reason) == (Outcome.NOT_APPLIED, Reason.ATTEMPT_EXPIRED)


@pytest.mark.parametrize("script", [[DOWN], [verdict(Verdict.FORGOTTEN)] * 100])
def test_a_write_without_an_uncertain_attempt_fails_as_not_applied(script):
    (result,) = ScriptedHost(*script).execute(CALL)
    assert result[1:3] == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)


@pytest.mark.parametrize(
    "script",
    [
        [LOST, verdict(Verdict.FORGOTTEN)],
        [LOST, *[DOWN] * 100],
        [LOST, DOWN._replace(code=ErrorCode.INVALID_REQUEST)],
        [PutResult(0, b"", (1,), 0, 0, b"malformed")] * 100,
    ],
)
def test_a_write_that_stays_uncertain_returns_the_identity_that_resolves_it(script):
    host = ScriptedHost(*script)
    (result,) = host.execute(CALL)
    assert isinstance(result, UnresolvedWrite)
    assert result[1:3] == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)
    identities = {(each.write_id, each.timestamp) for each in host.writes}
    assert identities == {(result.write_id, result.timestamp)}


@pytest.mark.parametrize("kind", Verdict)
def test_a_caller_with_a_write_id_gets_one_attempt_and_its_verdict(kind):
    host = ScriptedHost(verdict(kind))
    (result,) = host.execute(CALL._replace(write_id=bytes(16), timestamp=5))
    assert (result.verdict, attempts(host)) == (kind, [(0, False)])
    assert (host.writes[0].write_id, host.writes[0].timestamp) == (bytes(16), 5)


def test_a_read_is_retried_and_is_never_uncertain():
    assert ScriptedHost(LOST, verdict(Verdict.WON)).execute(READ)[0].version == 7
    (result,) = ScriptedHost(*[LOST] * 100).execute(READ)
    assert result[1:3] == (ErrorCode.UNAVAILABLE, Outcome.NONE)


def test_conditional_calls_can_share_a_batch_with_other_requests():
    host = ScriptedHost(verdict(Verdict.WON), PutResult(0, b"", (1,), 0))
    decided, written = host.execute(CALL, Write("", b"other", Put(b"v")))
    assert (decided.verdict, written.acked) == (Verdict.WON, (1,))


def caller_of(site):
    method = site.channel().unary_unary(
        "/kvnode.v1.KV/Conditional",
        pb.ConditionalRequest.SerializeToString,
        pb.ConditionalResponse.FromString,
    )
    return lambda **fields: method(pb.ConditionalRequest(**fields), timeout=60)


@pytest.mark.parametrize("name", [{"key": b"k"}, {"entry": {"collection": b"c", "key": b"k"}}])
async def test_every_action_and_condition_works_as_a_unary_call(name):
    async with Site(ENABLED) as site:
        auto_sync(site)
        call, put = caller_of(site), {**name, "action": pb.ACTION_PUT}
        absent = await call(**name)
        assert (absent.version, absent.HasField("value")) == (0, False)
        first = await call(**put, condition=pb.IF_ABSENT, value=b"", ttl_ms=3_600_000)
        lost = await call(**put, condition=pb.IF_ABSENT, value=b"other")
        assert (first.verdict, lost.verdict) == (pb.VERDICT_WON, pb.VERDICT_FAILED)
        assert lost.version == first.version
        assert lost.HasField("value") and lost.expires_ms > wall_ms()
        await call(**put, condition=pb.IF_VERSION, version=first.version, value=b"4")
        await call(**put, condition=pb.IF_EQUALS, expected=b"4", value=b"5")
        assert (await call(**name, action=pb.ACTION_ADD)).value == b"6"
        assert (await call(**name, action=pb.ACTION_ADD, amount=-9)).value == b"-3"
        deleted = await call(**name, action=pb.ACTION_DELETE, condition=pb.IF_PRESENT)
        assert deleted.verdict == pb.VERDICT_WON
        assert (await call(**name)).version == 0
        counts = {(op, outcome): sum(one.counts) for op, outcome, one in site.clients.latencies}
        assert (counts["get_latest", "ok"], counts["conditional", "ok"]) == (2, 7)
        assert site.node.coordinator.conditional.stats.failed_conditions == 1


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"action": 9}, "9 is not a valid Action"),
        ({"action": pb.ACTION_PUT, "condition": 9}, "9 is not a valid Condition"),
        ({"action": pb.ACTION_PUT, "condition": pb.IF_VERSION}, "IF_VERSION requires a version"),
        ({"value": b"the action was forgotten"}, "READ takes no value"),
        ({"action": pb.ACTION_PUT, "write_id": bytes(16)}, "both write_id and timestamp"),
        ({"action": pb.ACTION_PUT, "is_first": True}, "is_first requires a write_id"),
    ],
)
async def test_an_invalid_unary_call_is_rejected_with_the_reason(fields, message):
    async with Site(ENABLED) as site:
        request = pb.ConditionalRequest(key=b"k", **fields)
        status, failure = await Unary(site).refused("Conditional", request)
        assert status is grpc.StatusCode.INVALID_ARGUMENT
        assert message in failure.message


async def test_a_unary_put_without_a_condition_keeps_the_expiry_on_request():
    async with Site(ENABLED) as site:
        auto_sync(site)
        call, put = caller_of(site), {"key": b"k", "action": pb.ACTION_PUT}
        await call(**put, value=b"old", ttl_ms=3_600_000)
        before = await call(key=b"k")
        await call(**put, value=b"new", keep_ttl=True)
        after = await call(key=b"k")
        assert after.value == b"new"
        assert after.expires_ms == before.expires_ms > 0


async def test_the_trailer_of_an_uncertain_call_resolves_it():
    async with Site(ENABLED) as site:
        auto_sync(site)
        deliver = site.post.to_client

        def lose_result(session, results):
            site.post.to_client = deliver
            site.clients.is_draining = True  # The node then does not retry.
            deliver(session, [LOST._replace(id=each.id) for each in results])

        site.post.to_client = lose_result
        add = {"key": b"k", "action": pb.ACTION_ADD}
        status, failure = await Unary(site).refused("Conditional", pb.ConditionalRequest(**add))
        assert (status, failure.outcome) == (
            grpc.StatusCode.DEADLINE_EXCEEDED,
            pb.UNCERTAIN_OUTCOME,
        )
        site.clients.is_draining = False
        call = caller_of(site)
        again = await call(**add, write_id=failure.write_id, timestamp=failure.timestamp)
        assert (again.verdict, again.value) == (pb.VERDICT_WON, b"1")
        assert (await call(key=b"k")).value == b"1"


async def test_without_memory_a_read_is_rejected_and_a_false_condition_omits_the_value():
    async with Site(ENABLED) as site:
        auto_sync(site)
        call, put = caller_of(site), {"key": b"k", "action": pb.ACTION_PUT}
        won = await call(**put, value=os.urandom(1_000))
        site.clients._answers.take(site.limits.clients_bytes)
        lost = await call(**put, condition=pb.IF_ABSENT)
        assert (lost.verdict, lost.version) == (pb.VERDICT_FAILED, won.version)
        assert not lost.HasField("value")
        _, failure = await Unary(site).refused("Conditional", pb.ConditionalRequest(key=b"k"))
        assert failure.code == pb.OVERLOADED
