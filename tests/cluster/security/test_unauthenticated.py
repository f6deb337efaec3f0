"""What callers can cost a real node before they have authenticated.

The bounds are those of docs/operate/security.md, "Limits before authentication". The tests look at
the node from outside only. Run them with `-s` to see the figures.
"""

from __future__ import annotations

import asyncio
import http.client
import resource
import sys
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, cycle, islice

import grpc
import pytest

import kvclient
from kvclient.testing import Cluster
from kvproto import kv_pb2
from kvproto.transport.tls import TLS
from tests.support.clients import raw_callers as raw
from tests.support.clients.raw_callers import MIB, RawCaller, Target, basic
from tests.support.processes.commands import certs
from tests.support.processes.growth import MEMORY_BOUND, THREADS_BOUND, growth_of
from tests.support.tiers import long_except

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="reads a node's memory from /proc")
pytestmark = [pytest.mark.slow, needs_linux]

PATIENT_S = 60.0
PASSWORD = "the right password"
TOPOLOGY = "/kvnode.v1.Cluster/GetTopology"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limit[0], min(4_096, limit[1])), limit[1]))
    settings = f"[limits]\nclients_bytes = {64 * MIB}\n"
    with Cluster(1, links=False, is_secured=True, settings=settings) as started:
        with started.client(timeout=PATIENT_S) as db:
            for name in ("shop", "burst", "target", "steady"):
                db.create_user(name, password=PASSWORD, rights=["read", "write"])
        yield started
        assert "Traceback" not in started.log("n1")
    resource.setrlimit(resource.RLIMIT_NOFILE, limit)


def targets(cluster: Cluster) -> tuple[Target, Target]:
    """Return the node's port and its HTTP port, for a caller without a certificate."""
    port, context = cluster.node("n1").port, TLS(certs(cluster) / "ca.crt").context()
    return Target(port, context), Target(port + 1_000, context)


def channel_to(cluster: Cluster) -> grpc.Channel:
    """Return a gRPC channel with a connection of its own and no certificate."""
    credentials = grpc.ssl_channel_credentials((certs(cluster) / "ca.crt").read_bytes())
    own_connection = [("grpc.use_local_subchannel_pool", 1)]
    return grpc.secure_channel(cluster.node("n1").address, credentials, own_connection)


def log_in(channel: grpc.Channel, name: str, password: str = PASSWORD) -> grpc.Future:
    metadata = [("authorization", basic(name, password))]
    return channel.unary_unary(TOPOLOGY).future(b"", timeout=PATIENT_S, metadata=metadata)


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    """Run a scenario, and close its connections."""

    async def closed_afterwards() -> None:
        async with raw.closing_all():
            await scenario()

    asyncio.run(closed_afterwards())


def run_all(begin: Callable[[], list[Awaitable[RawCaller]]], then=None) -> None:
    """Let connections misbehave concurrently, await `then` with them, and close them."""

    async def scenario() -> None:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in begin()]
        if then is not None:
            await then([task.result() for task in tasks])

    run(scenario)


@pytest.mark.parametrize(
    "misbehave",
    [
        raw.send_after_bad_record,
        raw.send_unfinished_requests,
        raw.send_unfinished_health_checks,
        raw.send_data_before_headers,
    ],
)
def test_one_unauthenticated_connection_costs_little_memory(cluster, misbehave):
    with growth_of(cluster) as growth:
        run_all(lambda: [misbehave(targets(cluster)[0], 200 * MIB)])
    print(f"{misbehave.__name__}: {growth.memory / MIB:.1f} MiB")
    assert growth.memory < 16 * MIB


def test_200_first_calls_with_one_password_all_succeed(cluster):
    with channel_to(cluster) as channel:
        calls = [log_in(channel, "burst") for _ in range(200)]
        assert Counter(call.code().name for call in calls) == {"OK": 200}


@pytest.mark.long
def test_the_right_password_is_refused_behind_24_parallel_guesses(cluster):
    async def scenario() -> None:
        caller = await RawCaller.connect(targets(cluster)[0])
        await caller.greet()
        guesses = [*map(str, range(24)), PASSWORD]
        put = kv_pb2.PutRequest(key=b"guessed", value=b"in").SerializeToString()
        for stream, guess in zip(count(1, 2), guesses):
            caller.write(raw.request(stream, raw.PUT, basic("target", guess)))
            caller.write(raw.message_head(stream, len(put)))
            caller.write(raw.frame(raw.Kind.DATA, raw.END_STREAM, stream, put))
        # On a very slow machine the deadline for authenticating closes the connection first.
        is_answered = await caller.wait(lambda: len(caller.ended) == len(guesses), PATIENT_S)
        assert is_answered or caller.is_closed

    run(scenario)
    with cluster.client(timeout=PATIENT_S) as db:
        assert db.get("guessed") is None


@pytest.mark.long
def test_guesses_on_another_connection_do_not_break_an_authenticated_one(cluster):
    def on_new_connection(password: str) -> str:
        with channel_to(cluster) as other:
            return log_in(other, "steady", password).details()

    with channel_to(cluster) as own:
        assert log_in(own, "steady").code() is grpc.StatusCode.OK
        refusals = [on_new_connection(str(n)) for n in range(10)]
        assert all(each.endswith("wrong name or password") for each in refusals)
        assert "too many wrong passwords" in on_new_connection(PASSWORD)
        assert log_in(own, "steady").code() is grpc.StatusCode.OK


def probe(cluster: Cluster) -> None:
    """Use new connections: log in by certificate and by password, and check health anonymously."""
    for login in ({}, {"user": "shop", "password": PASSWORD}):
        with kvclient.Client(cluster.seeds, tls=certs(cluster), timeout=PATIENT_S, **login) as db:
            db.put("new", b"client")
    with channel_to(cluster) as channel:
        assert channel.unary_unary(raw.CHECK)(b"", timeout=PATIENT_S) == b"\x08\x01"
    port, context = targets(cluster)[1]
    page = http.client.HTTPSConnection("127.0.0.1", port, timeout=PATIENT_S, context=context)
    try:
        page.request("GET", "/ready")
        assert page.getresponse().status == 200
    finally:
        page.close()


@pytest.mark.long
def test_500_misbehaving_connections_stay_within_bounds_and_do_not_disturb_clients(cluster):
    node, web = targets(cluster)
    on_both = (raw.stay_silent, raw.leave_handshake_unfinished, raw.send_after_bad_record)
    on_node = (
        raw.send_data_before_headers,
        raw.send_unfinished_requests,
        raw.send_unfinished_health_checks,
        raw.open_many_health_watches,
        raw.ping_without_reading,
        raw.guess_and_send,
    )
    kinds = [(each, node) for each in on_both + on_node]
    kinds += [(each, web) for each in (*on_both, raw.send_endless_http_headers)]
    done = threading.Event()

    def repeat(step: Callable[[], None]) -> int:
        for number in count(1):
            step()
            if done.wait(0.02):
                return number
        raise AssertionError

    async def wait_until_all_are_closed(callers: list[RawCaller]) -> None:
        for caller in callers:
            # A connection that has seen EOF learns only by writing that the node is gone.
            for _ in range(int(PATIENT_S * 5)):
                if await caller.wait(lambda c=caller: c.is_closed, 0.2):
                    break
                for each in callers:
                    if each.ignores_eof:
                        each.write(b"\0")
            assert caller.is_closed

    with cluster.client(timeout=PATIENT_S) as db, channel_to(cluster) as channel:

        def work() -> None:
            db.put("steady", b"value")
            assert db.get("steady") == b"value"
            assert log_in(channel, "shop").code() is grpc.StatusCode.OK

        work()
        probe(cluster)
        with growth_of(cluster) as growth, ThreadPoolExecutor(2) as pool:
            rounds = [pool.submit(repeat, step) for step in (work, lambda: probe(cluster))]
            try:
                run_all(
                    lambda: [each(at, 4 * MIB) for each, at in islice(cycle(kinds), 500)],
                    wait_until_all_are_closed,
                )
            finally:
                done.set()
    print(f"flood: {growth.memory / MIB:.0f} MiB, {growth.threads} threads", end=", ")
    print("rounds of open and of new clients:", [each.result() for each in rounds])
    assert growth.memory < MEMORY_BOUND
    assert growth.threads <= THREADS_BOUND


@pytest.mark.parametrize("is_single", long_except([True, False], False))
def test_unfinished_messages_of_authenticated_clients_are_bounded_in_total(cluster, is_single):
    """Together they send 320 MiB, and `clients_bytes` is 64 MiB."""
    admin = Target(cluster.node("n1").port, TLS.of(certs(cluster)).context())

    async def begin() -> RawCaller:
        caller = await RawCaller.connect(admin)
        await caller.greet(is_single=is_single)
        if is_single:
            await caller.begin_messages(raw.PIPELINE, 1, 16 * MIB, stuck_s=PATIENT_S)
        else:
            await caller.begin_messages(raw.PUT, 4, 4 * MIB, stuck_s=PATIENT_S)
        return caller

    async def check(callers: list[RawCaller]) -> None:
        async with asyncio.timeout(PATIENT_S / 2):
            while sum(not (c.is_closed or c.ended) for c in callers) > 4:  # noqa: ASYNC110 (polls)
                await asyncio.sleep(0.05)
        assert not all(caller.is_closed for caller in callers)

    with cluster.client(timeout=PATIENT_S) as db, growth_of(cluster) as growth:
        run_all(lambda: [begin() for _ in range(20)], check)
        db.put("large", bytes(MIB))
    print(f"unfinished messages: {growth.memory / MIB:.0f} MiB")
    assert growth.memory < 200 * MIB


def test_a_node_that_stops_sends_goaway_with_the_last_call_that_it_took(cluster):
    admin = Target(cluster.node("n1").port, TLS.of(certs(cluster)).context())

    async def scenario() -> None:
        relayed, single = await RawCaller.connect(admin), await RawCaller.connect(admin)
        await relayed.greet()
        await single.greet(is_single=True)
        single.write(raw.request(1, raw.PIPELINE))
        relayed.write(raw.empty_call(1, TOPOLOGY) + raw.empty_call(3, TOPOLOGY))
        assert await relayed.wait(lambda: relayed.ended == {1, 3}, PATIENT_S)
        await asyncio.to_thread(cluster.kill, "n1", signal=15)
        for caller in (relayed, single):
            assert await caller.wait(lambda c=caller: c.is_closed, PATIENT_S)
        # The first GOAWAY excludes no call, because some may still be on their way (RFC 9113, 6.8).
        assert (relayed.goaways, single.goaways) == ([2**31 - 1, 3], [1])

    try:
        run(scenario)
    finally:
        cluster.start("n1")
