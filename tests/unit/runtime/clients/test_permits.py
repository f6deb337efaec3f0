"""Which keys a caller may have, where clients' input is checked."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from kvnode.core.messages import ErrorCode, Instant
from kvnode.core.settings import Limits
from kvnode.core.users.rights import Right, Role, User
from kvnode.runtime.access.principals import CALLER, Principal
from kvnode.runtime.clients.rights.permits import AuthorizingValidator, list_for_caller
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvproto import kv_pb2
from tests.unit.core.ring.test_changes import born

ADA = User(name="ada", rights=(Right(Role.READ, "default", b"a:"),))
KNOWN = replace(born(), users=(ADA,))
JUDGE = AuthorizingValidator(
    lambda: KNOWN, Limits(), cluster_key=bytes(32), now_us=lambda: Instant(0)
)


@contextmanager
def calling(user: User | None = ADA) -> Iterator[None]:
    here = CALLER.set(Principal("ada", find=lambda: user))
    try:
        yield
    finally:
        CALLER.reset(here)


def test_of_a_frame_each_operation_is_judged_for_itself():
    keys = [b"a:1", b"b:1", b"a:2"]
    gets = kv_pb2.Gets(id=[1, 2, 3], key=keys, timeout_ms=[9] * 3)
    with calling():
        allowed, failures = JUDGE.decode_gets(gets, ["default"])
        assert [get.id for get in allowed] == [1, 3]
        assert [(each.id, each.code) for each in failures] == [(2, ErrorCode.PERMISSION_DENIED)]
    assert len(JUDGE.decode_gets(gets, ["default"])[0]) == 3  # where nobody is asked who they are


@pytest.mark.parametrize(
    ("words", "is_allowed"),
    [
        ({"prefix": b"a:"}, True),
        ({"prefix": b"a:7", "what": kv_pb2.LIST_ITEMS}, True),
        ({"collection": b"a:room"}, True),
        ({}, False),
        ({"prefix": b"a"}, False),
        ({"collection": b"room"}, False),
        ({"prefix": b"a:", "what": kv_pb2.LIST_RECORDS}, False),
        ({"prefix": b"\0kvnode.part\0"}, False),
    ],
    ids=str,
)
def test_a_listing_is_for_who_may_read_all_that_it_could_tell(words, is_allowed):
    asked = kv_pb2.ListRequest(**words)
    with calling():
        if is_allowed:
            list_for_caller(JUDGE, asked, 1_000)
        else:
            with pytest.raises(InvalidOperation, match="ada may not read") as caught:
                list_for_caller(JUDGE, asked, 1_000)
            assert caught.value.code is ErrorCode.PERMISSION_DENIED


def test_clients_are_told_no_users():
    assert JUDGE.topology.users == ()
    assert JUDGE.topology is JUDGE.topology
    assert JUDGE.topology.owner_numbers == KNOWN.owner_numbers


def test_nothing_that_reads_input_goes_unjudged():
    """A new way in needs its own judgement here."""
    ways = {name for name in vars(Validator) if not name.startswith("_")}
    assert ways - {"encode_puts"} == {
        name for name in vars(AuthorizingValidator) if not name.startswith("_")
    }
