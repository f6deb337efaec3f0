"""The rules for accepting or rejecting a process that claims a node's identity."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvnode.core.ring.topology import NodeId
from kvnode.runtime.peers import incarnations
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.incarnations import NOBODY, Incarnation
from kvproto import kv_pb2, peer_pb2
from tests.unit.runtime.builders import Site

HERE = f"{'a' * 32} box:/data/n2"
THERE = f"{'b' * 32} box:/copy"
KNOWN = Incarnation(5, 22, 1_795_000_000_000, HERE)


def hello(**reported: Any) -> peer_pb2.Hello:
    fields: dict[str, Any] = {"incarnation": 33, "start_number": 5, "place": THERE}
    return new_hello(node="n2", **(fields | reported))


@pytest.mark.parametrize("start", [1, 5])
def test_claim_from_another_place_without_a_higher_start_is_rejected(start: int) -> None:
    why = incarnations.judge("n2", KNOWN, hello(start_number=start))
    assert "n2 last ran at box:/data/n2" in why
    assert "counter 5, incarnation 0000000000000016, since 2026-11-18 11:06:40 UTC" in why
    assert f"at box:/copy, has the restart counter {start}" in why
    assert "--restored" in why
    assert "\n" not in why


@pytest.mark.parametrize(
    "reported",
    [
        {"start_number": 6},
        {"place": f"{'a' * 32} renamed:/data/n2"},
        {"place": ""},
        {"incarnation": 22},
        {"restored": True},
    ],
    ids=["moved", "restored in its place", "says no place", "itself", "vouched for"],
)
def test_move_restart_and_confirmed_restore_are_accepted(reported: dict[str, Any]) -> None:
    assert incarnations.judge("n2", KNOWN, hello(**reported)) == ""


def accepted(known: Incarnation, **reported: Any) -> Incarnation:
    claim = hello(**reported)
    assert incarnations.judge("n2", known, claim) == ""
    return incarnations.claim_of(claim)._replace(origins=incarnations.origins_after(known, claim))


def test_only_the_original_store_at_its_own_place_returns_after_a_move() -> None:
    copy = accepted(KNOWN, start_number=6, earlier=[22])
    copy = accepted(copy, incarnation=34, start_number=7, earlier=[33, 22])
    third = f"{'c' * 32} box:/third"
    for place, earlier in ((HERE, []), (HERE, [21]), (third, [22])):
        assert incarnations.judge("n2", copy, hello(place=place, earlier=earlier, incarnation=44))
    copy = accepted(copy, place=third, incarnation=35, start_number=8, earlier=[34, 33, 22])
    original = accepted(copy, place=HERE, incarnation=44, start_number=6, earlier=[22])
    for place in (THERE, third):
        again = hello(place=place, incarnation=55, earlier=[35, 34, 33, 22])
        assert incarnations.judge("n2", original, again)


def test_the_copy_stays_out_if_the_returning_original_has_met_another_peer_first() -> None:
    copy = accepted(KNOWN, start_number=6, earlier=[22])
    original = accepted(copy, place=HERE, incarnation=44, start_number=7, earlier=[33, 22])
    assert incarnations.judge("n2", original, hello(incarnation=55, start_number=7, earlier=[33]))


def test_the_original_does_not_return_once_it_was_declared_lost() -> None:
    restored = accepted(KNOWN, restored=True, earlier=[22])
    assert incarnations.judge("n2", restored, hello(place=HERE, incarnation=44, earlier=[22]))


@pytest.mark.parametrize(
    ("reported", "is_beside", "is_asked"),
    [
        ({"incarnation": 22}, False, False),
        ({"incarnation": 22}, True, True),
        ({"start_number": 6, "place": HERE}, False, False),
        ({"start_number": 6, "place": HERE}, True, True),
        ({"start_number": 6}, False, True),
        ({}, False, True),
        ({"start_number": 6, "place": HERE, "address": "other:7001"}, False, True),
        ({"start_number": 6, "place": HERE.replace("box", "clone")}, False, True),
    ],
    ids=[
        "itself",
        "itself beside",
        "a restart",
        "a restart beside",
        "a move",
        "a copy",
        "a new address",
        "a cloned machine",
    ],
)
def test_address_is_probed_whenever_the_claimant_may_be_a_copy(
    reported: dict[str, Any], is_beside: bool, is_asked: bool
) -> None:
    claim = hello(**reported)
    why = incarnations.question("n2", KNOWN, claim, is_beside=is_beside)
    assert (why is not None) == is_asked
    assert not is_asked or why == incarnations.judge("n2", KNOWN, claim)


@pytest.mark.parametrize(
    ("why", "alive", "beside", "is_final"),
    [
        ("", 22, 22, True),
        ("it is old", 22, 0, True),
        ("it is old", 33, 0, True),
        ("it is old", 0, 0, True),
        ("", 0, 22, False),
        ("", 0, 0, False),
        ("", 33, 22, None),
    ],
    ids=[
        "another answers", "a copy", "a copy at its address", "a copy of who is down",
        "nobody answers", "it is not at the address", "it answers itself",
    ],
)  # fmt: skip
def test_of_two_incarnations_the_one_at_the_nodes_address_stays(
    why: str, alive: int, beside: int, is_final: bool | None
) -> None:
    claim, address = hello(start_number=6), "box:7001"
    no = incarnations.refusal_of(KNOWN, claim, why, alive=alive, address=address, beside=beside)
    assert (no and no.is_final) == is_final


def test_any_claim_is_accepted_for_an_unknown_node() -> None:
    assert incarnations.judge("n2", NOBODY, hello(start_number=1)) == ""


def test_incarnation_round_trips() -> None:
    for life in (KNOWN, KNOWN._replace(place=""), KNOWN._replace(place="ü" * 100)):
        assert incarnations.unpack(life.pack()) == life


def test_incarnation_stored_by_an_older_version_has_no_place() -> None:
    assert incarnations.unpack(struct.pack("<QQ", 5, 22)) == Incarnation(5, 22, 0, "")


def test_a_place_is_a_machine_and_a_real_path(tmp_path: Path) -> None:
    machine, other = tmp_path / "id", tmp_path / "other-id"
    machine.write_text("one\n")
    other.write_text("two\n")
    (tmp_path / "data").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "data")

    def place(name: str, *ids: Path) -> str:
        return incarnations.place_of(tmp_path / name, machine_ids=ids)

    assert place("data", machine) == place("data", machine)
    assert place("data", machine).endswith(f":{tmp_path / 'data'}")
    assert not incarnations.is_elsewhere(place("data", machine), place("link", machine))
    assert incarnations.is_elsewhere(place("data", machine), place("data2", machine))
    assert incarnations.is_elsewhere(place("data", machine), place("data", other))
    assert place("data", tmp_path / "missing", machine) == place("data", machine)


def test_a_place_is_never_longer_than_its_bound(tmp_path: Path) -> None:
    deep = tmp_path.joinpath(*["d" * 200] * 4)
    assert len(incarnations.place_of(deep)) == 512
    assert len(incarnations.claim_of(hello(place="x" * 9_999)).place) == 512


class _Status(grpc.GenericRpcHandler):
    """Answers GetStatus with what a test chose."""

    def __init__(self, answer: bytes) -> None:
        self.answer = answer

    def service(self, handler_call_details: Any) -> Any:
        async def give(_: bytes, __: Any) -> bytes:
            return self.answer

        is_asked = handler_call_details.method == "/kvnode.v1.Cluster/GetStatus"
        return grpc.unary_unary_rpc_method_handler(give) if is_asked else None


@pytest.mark.parametrize("is_sound", [True, False], ids=["status", "garbage"])
async def test_who_answers_probes_the_address_over_a_new_connection(is_sound: bool) -> None:
    sound = kv_pb2.Status(node="n2", incarnation=22, cluster_id=b"ours").SerializeToString()
    status = _Status(sound if is_sound else b"\xff")
    async with Site() as site:
        site.server.add_generic_rpc_handlers((status,))
        address = f"127.0.0.1:{site.port}"
        assert await incarnations.who_answers(address, NodeId("n2"), b"ours") == (
            22 if is_sound else 0
        )
        assert await incarnations.who_answers(address, NodeId("n2"), b"another") == 0
        assert await incarnations.who_answers(address, NodeId("n3")) == 0
    assert await incarnations.who_answers(address, NodeId("n2")) == 0
