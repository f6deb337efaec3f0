"""Redis counters whose clients are connected to different nodes."""

from __future__ import annotations

from contextlib import ExitStack

from tests.support.clients.resp import RespClient, packed


def test_exactly_one_of_simultaneous_first_increments_returns_1(trio) -> None:
    """A rate limiter sets a counter's TTL only after the INCR that returns 1."""
    with ExitStack() as stack:
        clients = [stack.enter_context(RespClient(each)) for each in trio.local.addresses]
        for key in range(30):
            for client in clients:
                client.socket.sendall(packed("INCR", f"hits:{key}"))
            assert sorted(client.receive() for client in clients) == [1, 2, 3]
