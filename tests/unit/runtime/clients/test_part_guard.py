"""The card of a large value decides who may read and write its parts."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ClientOps, ErrorCode
from kvnode.core.ring.rights import Right, Role, User
from kvnode.core.ring.topology import Keyspace
from kvnode.core.writes.put import Delete, Put
from kvnode.runtime.clients.local_client import LocalRequestFailed
from kvnode.runtime.clients.part_guard import PartAccess, PartGuard
from kvnode.runtime.clients.requests import Read, Write
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto.formats.parts import Card, Manifest
from tests.unit.core.builders import put, regional_topology, topology
from tests.unit.runtime.builders import turns, validator
from tests.unit.runtime.clients.builders import calling

ANN = User(name="ann", rights=(Right(Role.READ, "", b"ann:"), Right(Role.WRITE, "", b"ann:")))
RESTORER = User(name="restorer", rights=(Right(Role.WRITE),))
MANIFEST = Manifest(size=2, part_bytes=1, name=bytes(32))
CARD, (FIRST, SECOND) = MANIFEST.card(b"ann:1"), MANIFEST.keys(b"ann:1")
OWN, OTHER = Card(count=2, key=b"ann:1").encoded(), Card(count=2, key=b"bob:1").encoded()
GET = Read("", SECOND)
PUT = Write("", SECOND, Put(b""))
DENIED = ErrorCode.PERMISSION_DENIED


class Store:
    def __init__(self, values, *, needs_r=0, is_remote=False):
        self.values, self.needs_r, self.is_remote = values, needs_r, is_remote

    async def get(self, keyspace, key, *, r=0, level=""):
        if self.values is None:
            raise LocalRequestFailed("too few replicas")
        if self.is_remote and level != "each":
            return ()
        return self.values.get(key, ()) if r >= self.needs_r else ()


def refusal(user, request, store, checker=None):
    checker = checker or validator()
    if isinstance(request, Read):
        op = checker.get(request)
    else:
        op = checker.build_write(
            1, checker.keyspace(""), request.key, b"", 0, 0, b"", bytes(16), 1, 0, request.operation
        )
    try:
        asyncio.run(PartAccess(store, checker.topology, user).require(op))
    except InvalidOperation as refused:
        return refused.code
    return None


def put_card(value):
    return Write("", CARD, Put(value))


CASES = {
    "read own part": (ANN, GET, {CARD: (OWN,)}, None),
    "write own part": (ANN, PUT, {CARD: (OWN,)}, None),
    "read other part": (ANN, GET, {CARD: (OTHER,)}, DENIED),
    "write other part": (ANN, PUT, {CARD: (OTHER,)}, DENIED),
    "conflicting cards": (ANN, GET, {CARD: (OWN, OTHER)}, DENIED),
    "unreadable card": (ANN, GET, {CARD: (b"x",)}, DENIED),
    "read absent part": (ANN, GET, {}, None),
    "read part without card": (ANN, GET, {SECOND: (b"x",)}, DENIED),
    "write part without card": (ANN, PUT, {}, DENIED),
    "create card": (ANN, put_card(OWN), {}, None),
    "repeat card": (ANN, put_card(OWN), {CARD: (OWN,), FIRST: (b"x",)}, None),
    "create card for other key": (ANN, put_card(OTHER), {}, DENIED),
    "create card for existing parts": (ANN, put_card(OWN), {FIRST: (b"x",)}, DENIED),
    "reassign card": (ANN, put_card(OWN), {CARD: (OTHER,)}, DENIED),
    "shorten card": (ANN, put_card(Card(count=1, key=b"ann:1").encoded()), {CARD: (OWN,)}, DENIED),
    "overwrite card": (ANN, put_card(b"x"), {CARD: (OWN,)}, DENIED),
    "delete card": (ANN, Write("", CARD, Delete()), {CARD: (OWN,)}, DENIED),
    "restore card after parts": (RESTORER, put_card(OWN), {FIRST: (b"x",)}, None),
    "restore deleted card": (RESTORER, Write("", CARD, Delete()), {}, None),
    "card unavailable": (ANN, GET, None, ErrorCode.UNAVAILABLE),
}


@pytest.mark.parametrize("case", CASES)
def test_an_operation_on_a_part_is_decided_by_its_card(case):
    user, request, values, expected = CASES[case]
    assert refusal(user, request, Store(values)) is expected


def test_all_replicas_are_asked_for_a_card_that_a_small_quorum_missed():
    weak = validator(topology(keyspaces=[Keyspace(name="default", r=1, w=1)]))
    assert refusal(ANN, PUT, Store({CARD: (OWN,)}, needs_r=3), weak) is None


def test_a_card_or_part_that_has_not_left_another_region_decides_as_a_local_one_does():
    regional = validator(regional_topology())
    for name, (user, request, values, expected) in CASES.items():
        assert refusal(user, request, Store(values, is_remote=True), regional) is expected, name


@pytest.mark.parametrize(("card", "begun", "refused"), [(OWN, [1, 2], []), (OTHER, [], [1, 2])])
async def test_commit_waits_for_the_card_of_one_part_and_shares_its_verdict(card, begun, refused):
    events, failures = [], []
    guard = PartGuard(
        Store({CARD: (card,)}),
        topology,
        answer=lambda _, results: failures.extend(results),
        fail=failures.append,
    )
    puts = [put(id=1, commit=7), put(id=2, key=encode_key("default", SECOND), commit=7), put(id=3)]
    with calling(ANN):
        guard.admit(ClientOps(1, [], puts), events.append)
    await turns()
    assert [[one.id for one in each.puts] for each in events] == [[3], begun]
    assert [each.id for each in failures] == refused
