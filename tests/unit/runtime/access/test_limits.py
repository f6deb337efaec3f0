"""The node's port enforces the limits on unauthenticated callers without blocking legitimate
ones.
"""

from __future__ import annotations

import asyncio
import resource
from threading import Event

import grpc
import pytest

from kvnode.core.ring.rights import User
from kvnode.runtime import listener, relay
from kvnode.runtime.access import unauthenticated
from kvnode.runtime.access.gate import CallerConnection, Gate
from kvnode.runtime.access.unauthenticated import CONNECTION_BYTES_MAX
from kvproto.transport.frames import END_STREAM, STREAM_ID_MAX, Kind, frame
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import dial
from kvproto.transport.tls import TLS
from tests.support.clients import raw_callers as raw
from tests.support.clients.raw_callers import MIB, RawCaller, Target, basic
from tests.unit.runtime import builders
from tests.unit.runtime.access.builders import PATIENT_S, USERS, House
from tests.unit.runtime.builders import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("methods")]


LOGIN = [("authorization", basic("shop", "secret"))]
WHO, PROBE, TALK = "/test.T/Who", "/test.T/Probe", "/test.T/Talk"


class HeldHasher:
    """A fake hasher that compares plaintext, and blocks until the test releases it."""

    def __init__(self, gate: Gate) -> None:
        self.has_begun, self.may_finish = Event(), Event()
        gate.passwords._hasher = self

    def verify(self, stored: str, password: str) -> bool:
        self.has_begun.set()
        assert self.may_finish.wait(PATIENT_S)
        return stored == password


@pytest.fixture(autouse=True)
def shop(monkeypatch):
    monkeypatch.setitem(USERS, "shop", User(name="shop", password="secret"))
    monkeypatch.setattr(unauthenticated, "DEADLINE_S", 3 * PATIENT_S)


def run(scenario) -> None:
    """Run a scenario, and close its raw connections."""

    async def closed_afterwards() -> None:
        async with raw.closing_all():
            await scenario()

    builders.run(closed_afterwards)


def anonymous(house: House, authority) -> Target:
    return Target(int(house.address.rpartition(":")[2]), TLS(authority.ca).context())


def channel_to(house: House, authority) -> grpc.aio.Channel:
    trusted = grpc.ssl_channel_credentials(authority.ca.read_bytes())
    return grpc.aio.secure_channel(house.address, trusted)


def test_large_first_calls_are_held_back_until_the_password_is_checked(authority):
    async def scenario() -> None:
        async with House(authority).opened() as house, channel_to(house, authority) as channel:
            hasher, account = HeldHasher(house.gate), house.listener.unauthenticated
            who = channel.unary_unary(WHO)
            calls = [who(bytes(MIB), metadata=LOGIN, timeout=PATIENT_S) for _ in range(30)]
            await until(lambda: account.buffered_bytes > CONNECTION_BYTES_MAX // 3)
            hasher.may_finish.set()
            assert await asyncio.gather(*calls) == [b"shop"] * 30
            assert (account.connections, account.evictions) == (0, 0)
            assert house.listener.partial_messages.buffered_bytes == 0

    run(scenario)


def test_a_large_first_message_of_a_single_stream_waits_for_the_password_check(authority):
    async def scenario() -> None:
        async with House(authority).opened() as house:
            hasher, account = HeldHasher(house.gate), house.listener.unauthenticated
            tls = TLS.of(authority.folder, "shop", "secret")
            stream = await dial(house.address, TALK, timeout_s=PATIENT_S, quiet_s=60.0, tls=tls)
            writing = asyncio.create_task(stream.write(bytes(8 * MIB)))
            await until(lambda: account.buffered_bytes > 8 * listener._EARLY_BYTES)
            hasher.may_finish.set()
            await writing
            assert await stream.read() == b"shop"
            assert (account.connections, account.evictions) == (0, 0)
            stream.cancel()

    run(scenario)


def test_a_call_is_refused_before_its_request_has_arrived(authority):
    async def scenario() -> None:
        async with House(authority).opened() as house:
            caller = await RawCaller.connect(anonymous(house, authority))
            await caller.greet()
            caller.write(raw.request(1, WHO) + raw.message_head(1, MIB))
            assert await caller.wait(lambda: caller.ended, PATIENT_S)
            assert house.gate.denied == 1

    run(scenario)


def test_a_missing_or_oversized_request_is_an_error_and_is_not_logged(authority, caplog):
    async def scenario() -> None:
        async with House(authority).opened() as house, channel_to(house, authority) as channel:
            HeldHasher(house.gate).may_finish.set()
            options = {"metadata": LOGIN, "timeout": PATIENT_S}
            missing = channel.stream_unary(WHO)(iter(()), **options)
            assert await missing.code() is grpc.StatusCode.INVALID_ARGUMENT
            oversized = channel.unary_unary(WHO)(bytes(6 * MIB), **options)
            assert await oversized.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert await channel.unary_unary(WHO)(b"", **options) == b"shop"

    run(scenario)
    assert not caplog.records


def test_anonymous_probes_can_go_on_beyond_the_allowance_of_their_connection(authority):
    async def scenario() -> None:
        async with House(authority).opened() as house:
            caller = await RawCaller.connect(anonymous(house, authority))
            await caller.greet()
            caller.write(b"".join(raw.empty_call(n, PROBE) for n in range(1, 200, 2)))
            assert await caller.wait(lambda: len(caller.ended) == 100, PATIENT_S)
            assert (house.gate.denied, caller.goaways) == (0, [])

    run(scenario)


def test_an_anonymous_connection_gets_notice_and_is_closed_at_its_deadline(authority, monkeypatch):
    monkeypatch.setattr(relay, "_NOTICE_S", 3 * PATIENT_S)

    async def scenario() -> None:
        async with House(authority).opened() as house:
            caller = await RawCaller.connect(anonymous(house, authority))
            await caller.greet()
            assert await caller.wait(lambda: caller.goaways == [STREAM_ID_MAX], PATIENT_S)
            caller.write(raw.empty_call(1, PROBE))  # It may have been on its way already.
            assert await caller.wait(lambda: caller.ended, PATIENT_S)
            (ticket,) = house.listener.unauthenticated._held
            ticket._expire()
            assert await caller.wait(lambda: caller.is_closed, PATIENT_S)
            assert (caller.goaways, house.gate.refused) == ([STREAM_ID_MAX, 1], 1)

    run(scenario)


@pytest.mark.parametrize("is_single", [True, False])
def test_frames_without_a_call_end_the_connection(authority, is_single):
    async def scenario() -> None:
        async with House(authority).opened() as house:
            caller = await RawCaller.connect(anonymous(house, authority))
            await caller.greet(is_single=is_single)
            await caller.pour(frame(0xBE, END_STREAM, 0, bytes(1_000)), 2 * MIB)
            assert await caller.wait(lambda: caller.is_closed, PATIENT_S)
            await until(lambda: not house.listener.unauthenticated.connections)
            assert house.gate.refused == 1

    run(scenario)


@pytest.mark.parametrize("shortage", ["tickets", "files"])
def test_a_flood_locks_out_neither_a_new_client_nor_a_peer(authority, monkeypatch, shortage):
    async def scenario() -> None:
        async with House(authority).opened() as house:
            account = house.listener.unauthenticated
            idle = [await raw.stay_silent(anonymous(house, authority), 0) for _ in range(20)]
            await until(lambda: account.connections == 20)
            monkeypatch.setattr(unauthenticated, "_connections_max", lambda: 20)
            if shortage == "files":
                monkeypatch.setattr(unauthenticated, "_connections_max", lambda: 100)
                monkeypatch.setattr(resource, "getrlimit", lambda _: (8, 8))
            assert await house.ask("Peer", TLS.of(authority.folder, "n2")) == "n2 n2"
            assert await house.ask("Who", TLS.of(authority.folder)) == "admin"
            assert await idle[0].wait(lambda: idle[0].is_closed, PATIENT_S)
            assert not idle[-1].is_closed

    run(scenario)


def test_a_caller_that_hangs_up_during_its_password_check_leaves_nothing_behind(authority):
    async def scenario() -> None:
        async with House(authority).opened() as house:
            hasher = HeldHasher(house.gate)
            caller = await RawCaller.connect(anonymous(house, authority))
            await caller.greet(is_single=True)
            caller.write(raw.request(1, TALK, basic("shop", "wrong")) + frame(Kind.DATA, 0, 1))
            await until(hasher.has_begun.is_set)
            caller.abort()
            await until(lambda: not house.listener._tasks)
            assert not house.listener.unauthenticated.connections
            hasher.may_finish.set()

    run(scenario)


def test_a_connection_keeps_its_login_until_it_guesses_itself_or_the_password_changes(authority):
    async def scenario() -> None:
        async with House(authority).opened() as house:
            HeldHasher(house.gate).may_finish.set()
            own, shared, other = (CallerConnection(None, "host", print) for _ in range(3))

            async def gets_in(connection: CallerConnection, password: str) -> bool:
                try:
                    return (await house.gate.identify(connection, basic("shop", password))).is_known
                except StreamEnded as refused:
                    return refused.status.code is not Code.UNAUTHENTICATED

            assert await gets_in(own, "secret")
            assert await gets_in(shared, "secret")
            assert not any([await gets_in(shared, str(number)) for number in range(10)])
            outcomes = [await gets_in(connection, "secret") for connection in (own, shared, other)]
            assert outcomes == [True, False, False]
            USERS["shop"] = User(name="shop", password="new")
            assert not await gets_in(own, "secret")

    run(scenario)
