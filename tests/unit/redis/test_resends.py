"""No error makes a client resend a pipeline of which some commands have written."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import ErrorCode
from kvnode.redis.execution.latch_modes import modes_of_keys
from kvnode.redis.values import latching
from kvnode.runtime.clients.validation import InvalidOperation
from tests.support.clients.resp import Error, packed
from tests.unit.redis.builders import on_a_node


def fail_reads_of_a(site, code: ErrorCode) -> None:
    get = site.validator.build_get

    def failing(op_id, keyspace, key, *fields):
        if key == b"a":
            raise InvalidOperation("the reason", code)
        return get(op_id, keyspace, key, *fields)

    site.validator.build_get = failing


def errors_in(reply) -> list[str]:
    if isinstance(reply, Error):
        return [reply.text]
    return [text for each in reply for text in errors_in(each)] if type(reply) is list else []


@pytest.mark.parametrize(
    ("code", "word"), [(ErrorCode.UNAVAILABLE, "NOREPLICAS"), (ErrorCode.OVERLOADED, "TRYAGAIN")]
)
async def test_error_invites_a_resend_only_if_its_pipeline_has_not_written(
    site, code, word
) -> None:
    redis = site.connect()
    fail_reads_of_a(site, code)
    for pipeline, expected in {
        "GET a, INCR b": "NOTAPPLIED",
        "GET a, SELECT 0, INCR b": "NOTAPPLIED",
        "INCR b, SELECT 0, GET a": "NOTAPPLIED",
        "PUBLISH c m, GET a": "NOTAPPLIED",
        "MULTI, GET a, INCR b, EXEC": "NOTAPPLIED",
        "MULTI, INCR b, EXEC, GET a": "NOTAPPLIED",
        "GET a": word,
        "GET a, GET b": word,
        "MULTI, GET a, GET b, EXEC": word,
    }.items():
        replies = await redis.pipeline(*pipeline.split(", "))
        assert errors_in(replies) == [f"{expected} the reason"], pipeline
    redis.send(packed("GET a") + packed("INCR b")[:-4])
    assert (await redis.receive()).code == "NOTAPPLIED"


def test_wave_whose_latches_stay_busy_can_be_resent_unless_another_follows(monkeypatch) -> None:
    monkeypatch.setattr(latching, "longest_wait_ms", lambda _: 1)

    async def test(site) -> None:
        redis = site.connect()
        site.node.latches.acquire({"default": modes_of_keys("default", [b"a"], is_read_only=False)})
        assert [each.code for each in await redis.pipeline("GET a", "INCR b")] == ["TRYAGAIN"] * 2
        refused, length = await redis.pipeline("GET a", "RPUSH list x")
        assert (refused.code, length) == ("NOTAPPLIED", 1)

    on_a_node(test)
