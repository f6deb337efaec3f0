"""The validation of client input, and its error messages."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest

from kvnode.core.constants import CLIENT_TIMEOUT_MS_MAX, EXPIRES_MS_MAX, FRAME_OPERATIONS_MAX
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ErrorCode, Failure, Instant, Outcome, ReplyReport
from kvnode.core.ring.changes import CreateKeyspace, DropKeyspace, FlushKeyspaces, changed
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Consistency, Keyspace, Resolve
from kvnode.core.settings import Limits
from kvnode.core.versions.context import sign_context
from kvnode.core.versions.dvvset import Context
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete, Put
from kvnode.runtime import uploads
from kvnode.runtime.clients.request_codec import (
    decode_failure,
    decode_gets,
    decode_puts,
    encode_failure,
    encode_forwards,
)
from kvnode.runtime.clients.requests import Read
from kvnode.runtime.clients.validation import InvalidOperation, Validator, name_node
from kvproto import kv_pb2, peer_pb2
from kvproto.formats import parts
from kvproto.formats.reasons import Reason
from tests.unit.core.builders import (
    CLUSTER_KEY,
    KEY,
    NOW,
    at,
    cart,
    context,
    generations_of_carts,
    put,
    regional_topology,
    topology,
)
from tests.unit.runtime.builders import validator

MORTAL = Keyspace(name="mortal", ttl_s=60)
WIDE = topology(keyspaces=[Keyspace(name="default"), MORTAL])
STAMP = 1_700_000_000_000 << 16


def gets(count: int = 1, **columns: Any) -> kv_pb2.Gets:
    fields: dict[str, Any] = {"key": [b"k"] * count, "timeout_ms": [1_000] * count} | columns
    return kv_pb2.Gets(id=range(1, count + 1), **fields)


def puts(count: int = 1, **columns: Any) -> kv_pb2.Puts:
    fields: dict[str, Any] = {
        "key": [b"k"] * count,
        "value": [b"v"] * count,
        "write_id": [bytes(16)] * count,
        "timestamp": [STAMP] * count,
        "timeout_ms": [1_000] * count,
    } | columns
    return kv_pb2.Puts(id=range(1, count + 1), **fields)


def test_get_is_decoded_with_its_defaults() -> None:
    (get,), failures = decode_gets(validator(), gets(), [])
    assert failures == []
    assert (get.id, get.key, get.keyspace.name, get.r) == (1, KEY, "default", 2)
    assert (get.seen, get.watermark, get.explain) == (Context({}), b"", False)
    assert get.deadline_us == NOW + 1_000_000


def test_put_is_decoded_with_all_its_fields() -> None:
    seen = context("a3")
    columns = puts(
        keyspace=[1],
        context=[sign_context(CLUSTER_KEY, encode_key("mortal", b"k"), seen)],
        w=[3],
        expires_ms=[9],
        flags=[kv_pb2.PUT_EXPLICIT],
    )
    (found,), failures = decode_puts(validator(WIDE), columns, ["default", "mortal"])
    assert failures == []
    assert (found.keyspace, found.w, found.seen) == (MORTAL, 3, seen)
    assert (found.write_id, found.timestamp) == (bytes(16), STAMP)
    assert found.operation == Put(b"v", 9, is_explicit=True)


def test_default_ttl_starts_at_the_writes_timestamp() -> None:
    (found,), _ = decode_puts(validator(WIDE), puts(keyspace=[0]), ["mortal"])
    assert found.operation.expires_ms == (STAMP >> 16) + 60_000


def test_a_delete_has_no_value_and_never_expires() -> None:
    columns = puts(keyspace=[0], flags=[kv_pb2.PUT_DELETE])
    (found,), _ = decode_puts(validator(WIDE), columns, ["mortal"])
    assert found.operation == Delete()


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        ({"key": [b""]}, "key must be 1 to 4,096 bytes, got 0"),
        ({"key": [b"x" * 4_097]}, "key must be 1 to 4,096 bytes, got 4,097"),
        ({"r": [4]}, "r must be 1 to 3, got 4"),
        ({"r": [1 << 31]}, "r must be 1 to 3, got 2147483648"),
        ({"flags": [1024]}, "flags 1024 are not known here"),
        ({"context": [b"junk"]}, "invalid context"),
        (
            {"watermark": [b"odd"]},
            (
                "the session's watermark (a version vector of the writes it has seen) must be "
                "at most 512 pairs of 16 bytes, got 3 bytes"
            ),
        ),
        ({"keyspace": [2]}, "keyspace index 2 is out of range for the frame's list of 1 keyspaces"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else value,
)
def test_invalid_get_fails_without_affecting_the_others(columns: dict[str, Any], text: str) -> None:
    both = {name: [*values, *values] for name, values in columns.items()}
    default = {"key": b"k", "r": 0, "flags": 0, "context": b"", "watermark": b"", "keyspace": 0}
    for name in both:
        both[name][1] = default[name]
    found, failures = decode_gets(validator(), gets(2, **both), ["default"])
    assert [one.id for one in found] == [2]
    reason = Reason.UNSUPPORTED_FLAGS if text.startswith("flags") else Reason.OTHER
    assert failures == [Failure(1, ErrorCode.INVALID_REQUEST, Outcome.NONE, text, 0, (), reason)]


def test_entry_key_becomes_the_sort_part_of_the_storage_key() -> None:
    columns = {"collection": [b"room", b""], "flags": [kv_pb2.IN_COLLECTION, 0]}
    found, _ = decode_gets(validator(), gets(2, **columns), [])
    assert [get.key for get in found] == [
        encode_key("default", b"room", b"k"),
        encode_key("default", b"k"),
    ]
    alone = validator().get(Read("", b"k", b"room"))
    assert alone.key == found[0].key


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        ({"collection": [b"room"]}, "requires both a collection name and the flag"),
        ({"flags": [kv_pb2.IN_COLLECTION]}, "requires both a collection name and the flag"),
        (
            {"flags": [kv_pb2.IN_COLLECTION], "collection": [bytes(4_096)]},
            "must be at most 4,096 bytes, got 4,097",
        ),
        (
            {"flags": [kv_pb2.IN_COLLECTION], "collection": [b"room"], "key": [b""]},
            "key must be 1 to 4,096 bytes, got 0",
        ),
    ],
    ids=["no-flag", "no-collection", "too-long", "no-key"],
)
def test_incomplete_or_overlong_collection_entry_is_rejected(
    columns: dict[str, Any], text: str
) -> None:
    _, (failure,) = decode_puts(validator(), puts(**columns), [])
    assert text in failure.message


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        ({"value": [b"v" * 11]}, "value must be at most 10 bytes, got 11"),
        ({"w": [9]}, "w must be 1 to 3, got 9"),
        (
            {"write_id": [b"short"]},
            "a write needs a write id of 16 bytes (got 5)",
        ),
        ({"timestamp": [0]}, "a write needs a write id of 16 bytes (got 16) and the timestamp"),
        ({"context": [b"\x01" * 40]}, "invalid context"),
        ({"flags": [1024]}, "flags 1024 are not known here"),
        ({"flags": [kv_pb2.PUT_INCREMENT]}, "an increment request's value must be the client's"),
        ({"flags": [kv_pb2.PUT_TOUCH]}, "a touch request only renews a TTL"),
        (
            {"flags": [kv_pb2.PUT_TOUCH | kv_pb2.PUT_EXPLICIT]},
            "a write cannot combine the flags 36",
        ),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else value,
)
def test_invalid_put_is_not_applied_and_gives_the_reason(
    columns: dict[str, Any], text: str
) -> None:
    found, (failure,) = decode_puts(validator(value_bytes=10), puts(**columns), [])
    assert found == []
    assert failure.outcome is Outcome.NOT_APPLIED
    assert failure.message.startswith(text)


def test_an_unknown_keyspace_has_a_code_of_its_own() -> None:
    _, (failure,) = decode_puts(validator(), puts(), ["nowhere"])
    assert failure.code is ErrorCode.UNKNOWN_KEYSPACE
    assert failure.message == "keyspace 'nowhere' does not exist"


def test_a_name_that_no_keyspace_can_have_is_refused_without_repeating_it() -> None:
    _, failures = decode_gets(validator(), gets(3), ["\0" * 12_600])
    assert [failure.code for failure in failures] == [ErrorCode.UNKNOWN_KEYSPACE] * 3
    assert failures[0].message == "a keyspace name must be at most 64 characters, got 12,600"


def test_context_from_a_dropped_keyspace_is_treated_as_empty() -> None:
    made, dropped, again = generations_of_carts()
    sealed = sign_context(CLUSTER_KEY, cart(made), context("a3"))
    for known, seen in ((made, context("a3")), (again, Context({}))):
        (get,), _ = decode_gets(validator(known), gets(keyspace=[0], context=[sealed]), ["carts"])
        (put,), _ = decode_puts(validator(known), puts(keyspace=[0], context=[sealed]), ["carts"])
        assert (get.seen, put.seen) == (seen, seen)
    other = sign_context(CLUSTER_KEY, cart(made, b"other"), context("a3"))
    for forged in (other, sign_context(b"x" * 32, cart(made), context("a3"))):
        _, (failure,) = decode_gets(validator(again), gets(context=[forged]), ["carts"])
        assert failure.reason is Reason.FOREIGN_CONTEXT
    _, (failure,) = decode_gets(validator(dropped), gets(context=[sealed]), ["carts"])
    assert failure.code is ErrorCode.UNKNOWN_KEYSPACE


def test_context_from_before_any_number_of_flushes_is_treated_as_empty() -> None:
    known, *_ = generations_of_carts()
    sealed = sign_context(CLUSTER_KEY, cart(known), context("a3"))
    flush, recreate = (
        [FlushKeyspaces(("carts",))],
        [DropKeyspace("carts"), CreateKeyspace("carts", {})],
    )
    for changes in (flush, flush, recreate):
        known = changed(known, changes, b"id")
        (put,), _ = decode_puts(validator(known), puts(keyspace=[0], context=[sealed]), ["carts"])
        assert put.seen == Context({})
        _, (failure,) = decode_gets(validator(known), gets(context=[b"junk"]), ["carts"])
        assert failure.message == "invalid context"


def test_a_context_of_another_key_or_cluster_is_refused() -> None:
    foreign = sign_context(b"x" * 32, KEY, context("a3"))
    other = sign_context(CLUSTER_KEY, encode_key("default", b"other"), context("a3"))
    for sealed in (foreign, other):
        _, (failure,) = decode_gets(validator(), gets(context=[sealed]), [])
        assert failure.reason is Reason.FOREIGN_CONTEXT


@pytest.mark.parametrize(
    ("timeout_ms", "used_ms"),
    [(0, 5_000), (1, 1), (2**32 - 1, CLIENT_TIMEOUT_MS_MAX)],
)
def test_a_deadline_is_defaulted_and_capped(timeout_ms: int, used_ms: int) -> None:
    (get,), _ = decode_gets(validator(), gets(timeout_ms=[timeout_ms]), [])
    assert get.deadline_us == NOW + 1_000 * used_ms


@pytest.mark.parametrize("decode", ["gets", "puts"])
def test_a_frame_whose_columns_do_not_fit_is_refused_as_a_whole(decode: str) -> None:
    known = validator()
    broken: Callable[[], Any] = (
        (lambda: decode_gets(known, gets(2, r=[1]), []))
        if decode == "gets"
        else (lambda: decode_puts(known, puts(2, w=[1]), []))
    )
    with pytest.raises(InvalidOperation, match=r"column [rw] has 1 entries for 2 operations"):
        broken()


def test_a_frame_without_keys_is_refused_as_a_whole() -> None:
    with pytest.raises(InvalidOperation, match="column key has 0 entries for 2 operations"):
        decode_gets(validator(), kv_pb2.Gets(id=[1, 2]), [])


def test_a_frame_of_too_many_operations_is_refused_as_a_whole() -> None:
    with pytest.raises(InvalidOperation, match="at most 4,096 operations, got 4,097"):
        decode_gets(validator(), gets(FRAME_OPERATIONS_MAX + 1), [])


def test_empty_frame_has_no_operations() -> None:
    assert decode_gets(validator(), kv_pb2.Gets(), []) == ([], [])
    assert decode_puts(validator(), kv_pb2.Puts(), []) == ([], [])


def test_read_uses_the_default_keyspace_if_none_is_given() -> None:
    found = validator().get(Read("", b"k", r=3, explain=True), op_id=4)
    assert (found.id, found.keyspace.name, found.r, found.explain) == (4, "default", 3, True)
    with pytest.raises(InvalidOperation, match="keyspace 'x' does not exist"):
        validator().get(Read("x", b"k"))


def test_operations_of_one_frame_keep_their_own_timeouts() -> None:
    timeouts = [5, 5, 9, 5]
    reads, _ = decode_gets(validator(), gets(4, timeout_ms=timeouts), [])
    writes, _ = decode_puts(validator(), puts(4, timeout_ms=timeouts), [])
    for ops in (reads, writes):
        assert [op.deadline_us for op in ops] == [NOW + 1_000 * each for each in timeouts]


def test_forwarded_writes_round_trip() -> None:
    sent = [
        put("one", deadline_us=at(2_000_000)),
        put("two", keyspace=MORTAL, key=encode_key("mortal", b"k"), expires_ms=7, w=3),
        put("three", key=encode_key("default", b"room", b"k")),
        put("three", seen=context("a3", single=("b7",)), is_explicit=True),
        put("kept", b"v")._replace(id=77, operation=Put(b"v", 5, keeps_expiry=True)),
        put("four", b"", is_delete=True),
    ]
    message = peer_pb2.Forwards()
    known = validator(WIDE)
    encode_forwards(known, message, sent)
    found, failures = decode_puts(known, message.puts, list(message.keyspaces))
    assert failures == []
    assert [one.keyspace for one in found] == [one.keyspace for one in sent]
    assert found == sent


def test_forwarded_write_keeps_its_remaining_timeout() -> None:
    message = peer_pb2.Forwards()
    encode_forwards(validator(now=at(-1_500_000)), message, [put(deadline_us=at(0))])
    (found,), _ = decode_puts(validator(now=Instant(5)), message.puts, list(message.keyspaces))
    assert found.deadline_us == 5 + 1_500_000


def test_expired_forwarded_write_gets_the_minimum_timeout_not_the_default() -> None:
    message = peer_pb2.Forwards()
    encode_forwards(validator(now=at(9_000_000)), message, [put(deadline_us=at(0))])
    assert list(message.puts.timeout_ms) == [1]


def test_failure_round_trips() -> None:
    known = validator()
    replies = (ReplyReport(2, "refused: late", 1_500), ReplyReport(3, "pending", 0))
    failure = Failure(7, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, "one of 2", 20, replies)
    message = encode_failure(failure, known)
    assert [reply.node for reply in message.replies] == ["n2", "n3"]
    assert decode_failure(message, known) == failure


def test_failure_with_an_unknown_code_is_treated_as_uncertain() -> None:
    message = kv_pb2.Failure(id=1, outcome=kv_pb2.NOT_APPLIED)
    message.code = 99  # type: ignore[assignment]
    found = decode_failure(message, validator())
    assert (found.code, found.outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)


@pytest.mark.parametrize("after_ms", [math.nan, math.inf, -math.inf])
def test_non_finite_reply_time_in_a_peers_failure_becomes_zero(after_ms: float) -> None:
    message = kv_pb2.Failure(id=1, replies=[kv_pb2.Reply(node="n2", after_ms=after_ms)])
    (reply,) = decode_failure(message, validator()).replies
    assert reply.after_us == 0


def test_a_node_that_left_is_named_by_its_number() -> None:
    assert name_node(validator(), 2) == "n2"
    assert name_node(validator(), 99) == "#99"


def test_a_write_that_never_expires_ignores_the_default_ttl() -> None:
    (found,), _ = decode_puts(validator(WIDE), puts(expires_ms=[EXPIRES_MS_MAX]), ["mortal"])
    assert found.operation.expires_ms == 0


def test_a_forwarded_write_without_expiry_gets_no_default_ttl() -> None:
    known, message = validator(WIDE), peer_pb2.Forwards()
    encode_forwards(known, message, [put(keyspace=MORTAL, key=encode_key("mortal", b"k"))])
    for columns in (message.puts, puts(), puts(expires_ms=[EXPIRES_MS_MAX])):
        (found,), _ = decode_puts(known, columns, ["mortal"], is_forwarded=True)
        assert found.operation.expires_ms == 0


@pytest.mark.parametrize("expires_ms", [0, 9])
def test_parts_and_cards_never_expire_whichever_client_writes_them(expires_ms) -> None:
    manifest = uploads.manifest_of(700_000, parts.digest())
    keys = [b"k", manifest.card(b"k"), *manifest.keys(b"k")]
    columns = puts(4, key=keys, expires_ms=[expires_ms] * 4)
    found, _ = decode_puts(validator(WIDE), columns, ["mortal"])
    assert [bool(one.operation.expires_ms) for one in found] == [True, False, False, False]


def test_a_write_for_another_generation_of_its_keyspace_is_refused() -> None:
    known = validator(topology(keyspaces=[Keyspace(name="default", generation=1)]))
    found, failures = decode_puts(known, puts(4, generation=[0, 1, 2, 3]), [])
    assert [one.id for one in found] == [1, 3]
    assert {(one.code, one.outcome) for one in failures} == {
        (ErrorCode.UNKNOWN_KEYSPACE, Outcome.NOT_APPLIED)
    }


@pytest.mark.parametrize("writer", [0, 7])
def test_a_writer_that_may_predate_a_flush_is_still_suspect_when_forwarded(writer):
    flushed = validator(changed(topology(), [FlushKeyspaces(("default",))], b"id"))
    write_id = (7).to_bytes(8) + (2).to_bytes(8)
    increment = Increment(b"51", suspect_writer=writer)
    write = put(operation=increment, write_id=write_id, keyspace=flushed.keyspace(""))
    message = peer_pb2.Forwards()
    encode_forwards(flushed, message, [write])
    (found,), _ = decode_puts(flushed, message.puts, ["default"], is_forwarded=True)
    assert found.operation.suspect_writer == writer


def test_a_forwarded_increment_is_refused_in_a_recreated_keyspace() -> None:
    message = peer_pb2.Forwards()
    encode_forwards(validator(), message, [put(operation=Increment(b"51"))])
    recreated = validator(topology(keyspaces=[Keyspace(name="default", generation=1)]))
    found, (failure,) = decode_puts(recreated, message.puts, ["default"], is_forwarded=True)
    assert (found, failure.code) == ([], ErrorCode.UNKNOWN_KEYSPACE)


def validator_in_us(**settings):
    known = regional_topology(**settings)
    return Validator(lambda: known, Limits(), cluster_key=CLUSTER_KEY, now_us=lambda: NOW, number=4)


def test_a_frame_that_names_nothing_is_global_and_a_unary_call_is_in_the_region_of_its_node():
    known = validator_in_us()
    (old, local), _ = decode_gets(known, gets(2, consistency=["", "local"]), [])
    assert (old.scope, old.r, local.scope) == (None, 4, Scope("us", Consistency.LOCAL))
    assert known.get(Read("", b"k")).scope == Scope("us")
    assert validator().get(Read("", b"k")).scope is None


def test_forwarding_keeps_the_level_region_and_w_of_each_write():
    known, message = validator_in_us(), peer_pb2.Forwards()
    columns = puts(3, consistency=["", "each", ""], w=[0, 0, 3])
    writes = decode_puts(known, columns, [], region="eu")[0] + decode_puts(known, puts(), [])[0]
    encode_forwards(known, message, writes)
    found, _ = decode_puts(known, message.puts, [], region=message.region[:])
    scopes = [Scope("eu"), Scope("eu", Consistency.EACH), Scope("eu", None, 3), None]
    assert [each.scope for each in found] == scopes
    with pytest.raises(InvalidOperation, match="column region has 1 entries for 4 operations"):
        decode_puts(known, message.puts, [], region=["eu"])


@pytest.mark.parametrize(
    ("level", "region", "w", "resolve", "text"),
    [
        ("all", "eu", 0, "newest", "must be local, global or each, got 'all'"),
        ("", "moon", 0, "newest", "region 'moon' has no nodes"),
        ("", "moon,eu", 0, "newest", "region 'moon' has no nodes"),
        ("each", "eu", 2, "newest", "omit r and w"),
        ("local", "eu", 4, "newest", "must be 1 to 3 in region eu, got 4"),
        ("local", "eu", 0, "majority", "requires resolve = newest or siblings"),
    ],
)
def test_an_impossible_level_or_region_is_refused(level, region, w, resolve, text):
    known = validator_in_us(consistency=Consistency.GLOBAL, resolve=Resolve(resolve))
    _, (failure,) = decode_puts(known, puts(consistency=[level], w=[w]), [], region=region)
    assert text in failure.message
    assert failure.outcome is Outcome.NOT_APPLIED
