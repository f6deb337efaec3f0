"""The limits on unauthenticated connections, and which connections are evicted."""

from __future__ import annotations

import asyncio
import resource
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.runtime.access import unauthenticated as module
from kvnode.runtime.access.unauthenticated import (
    CONNECTION_BYTES_MAX,
    TOTAL_BYTES_MAX,
    Ticket,
    Unauthenticated,
)
from tests.unit.runtime.builders import run, until


class Port:
    """Admits numbered connections and records which of them are closed."""

    def __init__(self) -> None:
        self.account = Unauthenticated()
        self.tickets: list[Ticket] = []
        self.closed: list[int] = []

    def admit(self) -> Ticket:
        number = len(self.tickets)
        self.tickets.append(self.account.admit(lambda _: self.closed.append(number)))
        return self.tickets[-1]


async def test_one_connection_too_many_evicts_the_oldest_unauthenticated_one(monkeypatch):
    monkeypatch.setattr(module, "CONNECTIONS_MAX", 3)
    port = Port()
    port.admit().release()
    for _ in range(5):
        port.admit()
    await asyncio.sleep(0)
    assert (port.closed, port.account.connections, port.account.evictions) == ([1, 2], 3, 2)


async def test_a_low_limit_on_open_files_lowers_the_number_of_connections(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 1_024))
    port = Port()
    for _ in range(200):
        port.admit()
    assert port.account.connections == 128


async def test_a_connection_that_holds_too_much_is_closed_even_if_it_authenticates_next():
    port = Port()
    ticket = port.admit()
    assert ticket.hold(CONNECTION_BYTES_MAX)
    assert not ticket.hold(CONNECTION_BYTES_MAX + 1)
    ticket.release()
    assert not ticket.hold(0)
    await asyncio.sleep(0)
    assert (port.closed, port.account.buffered_bytes) == ([0], 0)


async def test_too_many_bytes_in_total_evict_the_oldest_large_holder_and_spare_a_handshake():
    port = Port()
    port.admit().hold(500)
    for _ in range(TOTAL_BYTES_MAX // CONNECTION_BYTES_MAX + 1):
        assert port.admit().hold(CONNECTION_BYTES_MAX)
    await asyncio.sleep(0)
    assert port.closed == [1, 2]


async def test_the_deadline_closes_only_connections_that_have_not_authenticated(monkeypatch):
    monkeypatch.setattr(module, "DEADLINE_S", 0.01)
    port = Port()
    authenticated = port.admit()
    authenticated.release()
    port.admit()
    await until(lambda: bool(port.closed))
    assert port.closed == [1]
    assert authenticated.hold(10 * TOTAL_BYTES_MAX)
    assert port.account.buffered_bytes == 0


async def test_a_connection_evicted_from_another_thread_is_closed_on_its_own(monkeypatch):
    monkeypatch.setattr(module, "CONNECTIONS_MAX", 1)
    account, threads = Unauthenticated(), []
    account.admit(lambda _: threads.append(threading.current_thread()))

    async def other_port() -> None:
        account.admit(print).release()

    await asyncio.to_thread(asyncio.run, other_port())
    await until(lambda: bool(threads))
    assert threads == [threading.current_thread()]


_SIZES = st.none() | st.integers(0, CONNECTION_BYTES_MAX + 1)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 39), _SIZES), max_size=40))
def test_the_total_is_the_sum_over_open_tickets_and_within_its_limit(steps):
    async def scenario() -> None:
        port, held = Port(), {}
        for number, size in [(n, TOTAL_BYTES_MAX // 40) for n in range(40)] + steps:
            ticket = port.tickets[number] if number < len(port.tickets) else port.admit()
            if size is None:
                ticket.release()
            else:
                ticket.hold(size)
            held[number] = 0 if ticket.is_released else size
            await asyncio.sleep(0)
            expected = sum(its for n, its in held.items() if n not in port.closed)
            assert port.account.buffered_bytes == expected <= TOTAL_BYTES_MAX

    run(scenario)
