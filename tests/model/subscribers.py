"""Checks that a subscriber at every node of a converged cluster gets keyspace notifications.

Delivery is at most once, so a lost event only causes another attempt with a new key. An event that
is repeated, out of order or without a cause fails the run.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from tests.model.reference.failure import Failure
from tests.support.clients.resp import RespClient

if TYPE_CHECKING:
    from tests.model.world import World

FLAGS = "K$"
KEY_PREFIX = b"notified"
_EVENTS = [b"set", b"append"]
_ATTEMPT_S = 5


def check_notifications(world: World, keyspace: str) -> None:
    """Write a key until all subscribers get its events. The nodes take turns as the writer."""

    def attempt() -> str:
        world.notes["keys subscribed to"] += 1
        number, nodes = world.notes["keys subscribed to"], list(world.layout.members)
        key = f"{KEY_PREFIX.decode()}{number}"
        with ExitStack() as stack:
            subscribers = {x: stack.enter_context(world.redis_clients.connect(x)) for x in nodes}
            for subscriber in subscribers.values():
                subscriber("SUBSCRIBE", f"__keyspace@{keyspace}__:{key}")
            send = world.redis_clients.get(nodes[number % len(nodes)]).keyspace(keyspace)
            send("SET", key, "a")
            send("APPEND", key, "b")
            received = {node: _events(subscriber) for node, subscriber in subscribers.items()}
        for node, events in received.items():
            if events != [each for each in _EVENTS if each in events]:
                raise Failure("wrong events", f"{node} sent {events}; expected {_EVENTS}")
        return "" if all(each == _EVENTS for each in received.values()) else f"got {received}"

    def obstacle() -> object:
        try:
            return attempt()
        except ConnectionError as error:  # A node that was stalled closes its connections.
            return error

    world.wait_until("every node's subscriber gets a key's events", obstacle)
    world.notes["notifications compared"] += 1


def _events(subscriber: RespClient) -> list[bytes]:
    """Return the events up to the last expected one, or those that arrive in time."""
    events: list[bytes] = []
    subscriber.socket.settimeout(_ATTEMPT_S)
    with suppress(TimeoutError):
        while _EVENTS[-1] not in events:
            events.append(subscriber.receive()[-1])
    return events
