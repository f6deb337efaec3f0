"""Collects the keyspace notifications of one command, and publishes them.

Handlers know nothing about notifications. A rule (kvnode.redis.execution.event_rules) runs the
handler, and derives the events from the arguments, the reply and, where those are not enough, from
reads under the command's latches.

Invariants:
- A command that fails has no events. A failed read of a rule never fails the command.
- The events of a transaction or a script are published only after its commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from types import GeneratorType
from typing import Any

from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.redis.cluster.event_channels import CLASS_OF, messages_of
from kvnode.redis.execution.rights import named_keyspace
from kvnode.redis.execution.table import COMMANDS, Command
from kvnode.redis.procedures.steps import Steps, as_node
from kvnode.redis.protocol.replies import CommandError, NullArray, Reply
from kvnode.redis.state.session import Session, node_session
from kvnode.redis.values.access import is_usable
from kvnode.redis.values.buffer import after_commit
from kvnode.redis.values.headers import find_keys
from kvnode.runtime.peers.publications import Publication
from kvproto.policy.notification_flags import enabled_classes

Rule = Callable[["Observation"], Steps[None]]
"""Calls `Observation.run` once, and then emits the command's events."""


class Observation:
    """One call of a command in a cluster with notifications.

    Attributes:
        arguments: The command's arguments.
        classes: The enabled classes of events, in the keyspace that the command writes.
        events: The name and the key of each event so far.
        began_ms: The time by which the handler judges expiries.
    """

    def __init__(
        self, session: Session, command: Command, arguments: list[bytes], rule: Rule
    ) -> None:
        self._session, self._command, self._rule = session, command, rule
        self._name = named_keyspace(command, arguments) or session.keyspace
        keyspace = session.host.node.topology.keyspace
        # A database that COPY is about to create will inherit the settings of the default one.
        settings = keyspace(self._name) or keyspace(DEFAULT_KEYSPACE)
        self.classes = enabled_classes(settings.notify_keyspace_events if settings else "")
        self.arguments = arguments
        self.events: list[tuple[str, bytes]] = []
        self.began_ms = 0
        self._absent: set[bytes] = set()
        self._reply: Any = None

    @property
    def keys(self) -> list[bytes]:
        """The keys among the command's arguments."""
        return self._command.keys.of(self.arguments)

    def handler(self, session: Session, arguments: list[bytes]) -> Steps[Reply]:
        """Run in the place of the command's handler."""
        self._session, self.arguments, self.events = session, arguments, []
        if self.wants("new"):
            self._absent = set(self.keys).difference((yield from self.existing(self.keys)))
        yield from self._rule(self)
        reply: Reply = self._reply
        self._reply = None
        return reply

    def run(self) -> Steps[Any]:
        """Run the command, and return its reply. Every kind of null is returned as None."""
        self.began_ms = self._session.now_ms()
        reply: Any = self._command.handler(self._session, self.arguments)
        self._reply = (yield from reply) if type(reply) is GeneratorType else reply
        return None if isinstance(self._reply, NullArray) else self._reply

    def wants(self, event: str) -> bool:
        """Return whether an event would be published."""
        return CLASS_OF[event] in self.classes

    def emit(self, event: str, key: bytes) -> None:
        """Add an event that cannot create its key."""
        self.events.append((event, key))

    def emit_write(self, event: str, key: bytes) -> None:
        """Add an event, after `new` if its key did not exist before the command."""
        if key in self._absent:
            self._absent.remove(key)
            self.emit("new", key)
        self.emit(event, key)

    def emit_removal(self, event: str, key: bytes) -> Steps[None]:
        """Add an event, followed by `del` if its key has no members left."""
        self.emit(event, key)
        if self.wants("del") and not (yield from self.existing([key])):
            self.emit("del", key)

    def existing(self, keys: Iterable[bytes]) -> Steps[list[bytes]]:
        """Return those of the keys that exist, without repetitions, or all if the read fails."""
        usable = list(filter(is_usable, dict.fromkeys(keys)))
        try:
            return list((yield from as_node(find_keys(self._reader(), usable))))
        except CommandError:
            return usable

    def read(self, *arguments: bytes) -> Steps[Any]:
        """Return the reply of a command that only reads, or None if it fails."""
        try:
            steps: Any = COMMANDS[arguments[0]].handler(self._reader(), [*arguments])
            return (yield from as_node(steps))
        except CommandError:
            return None

    def publish(self) -> Steps[None]:
        """Publish the events that the keyspace's flags select."""
        keyspace = self._session.host.node.topology.keyspace(self._name)
        messages = [each for event in self.events for each in messages_of(keyspace, *event)]
        if messages:
            yield from after_commit(self._session, _publish_all(self._session, messages))

    def _reader(self) -> Session:
        """Return a session with all rights, because the caller may have only the right to write."""
        return replace(node_session(self._session.host, self._name), whole=self._session.whole)


def _publish_all(session: Session, messages: list[Publication]) -> Steps[None]:
    for message in messages:
        yield from session.host.relay.publish(message)
