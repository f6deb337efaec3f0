"""Follows the change feed of each keyspace, and compares the consumers' views with the store.

A keyspace gets its feed at the first convergence that it lives to see. A run therefore has
keyspaces with and without a feed, and snapshots of existing data.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import kvclient
from tests.model.calls import is_transient
from tests.model.clients import NEW
from tests.model.reading import contents_of, of_siblings
from tests.model.reference.copies import Contents
from tests.model.reference.failure import Failure, brief
from tests.model.reference.versions import MISSING, Observation, expiry_at

if TYPE_CHECKING:
    from tests.model.world import World

_RETENTION_S = 86_400
_STEPS_PER_PAGE = 25
_PAGE_TIMEOUT_S = 0.4
_EXPIRY_DELAY_S = 20.0
"""How long a view may differ from the store, because an expiry is reported after it happens."""


@dataclass
class Consumer:
    """One keyspace as its feed describes it.

    Attributes:
        view: the state of each key, by collection and key.
        lost: the nodes that were wiped or removed since the last comparison.
        quorums: the values that n, r and w have had since then.
    """

    generation: int
    cursor: str | None = None
    view: dict[tuple[bytes, bytes], Observation] = field(default_factory=dict)
    lost: set[str] = field(default_factory=set)
    quorums: set[tuple[int, int, int]] = field(default_factory=set)

    @property
    def may_expire(self) -> bool:
        return len(self.lost) > (len(self.quorums) <= 1)

    def read_page(self, space, timeout: float | None = None) -> bool:
        """Apply the next page, and return whether the consumer has caught up."""
        page = space.changes(self.cursor, snapshot=True, timeout=timeout)
        for change in page.changes:
            name = (change.collection or b"", change.key)
            if isinstance(change.error, kvclient.MultipleValues):
                self.view[name] = of_siblings(change.error)
            elif change.kind == "put":
                self.view[name] = Observation.of(change.value, expiry_at(change.expires_ms))
            else:  # The model never uses the name of a typed key for a value.
                self.view.pop(name, None)
        self.cursor = page.cursor
        return page.caught_up

    def difference(self, contents: Contents) -> str:
        """Describe the first key in which the view differs from a listing, if there is one."""
        stored = {(name, key): seen for name, rows in contents.items() for key, seen in rows}
        for name in sorted(stored.keys() | self.view.keys()):
            found, expected = self.view.get(name, MISSING), stored.get(name, MISSING)
            if found != expected:
                return f"{' '.join(map(brief, name))} is {found} in the feed, but {expected}"
        return ""


class Consumers:
    """The consumers of all keyspaces."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._of: dict[str, Consumer] = {}
        self._steps = 0

    def on_step(self) -> None:
        """Note the reasons for which cursors may expire, and now and then read one page."""
        layout = self._world.layout
        self._steps += 1
        self._of = {name: each for name, each in self._of.items() if name in layout.keyspaces}
        for name, consumer in self._of.items():
            settings = layout.keyspaces[name]
            consumer.lost |= {layout.wiped, layout.leaving} - {None}
            consumer.quorums.add((settings.n, settings.r, settings.w))
            if self._steps % _STEPS_PER_PAGE == 0 and layout.is_available(name):
                try:
                    with suppress(kvclient.CursorExpired):  # `catch_up` judges this.
                        consumer.read_page(self._world.admin.keyspace(name), _PAGE_TIMEOUT_S)
                except kvclient.KVError as error:
                    if not is_transient(error):
                        raise

    def catch_up(self) -> None:
        """Give every keyspace of a healthy cluster a feed, and read that feed to its end."""
        world = self._world
        world.clients.disconnect(NEW)
        topology = world.caller.insist("connecting", lambda: world.clients.get(NEW).topology)
        for name in world.layout.keyspaces:
            keyspace, consumer = topology.keyspaces[name], self._of.get(name)
            generation = topology.generations[name]
            if not keyspace.feed_s:  # A restore can also have turned it off.
                self._turn_on(name)
            if not keyspace.feed_s or consumer is None or consumer.generation != generation:
                consumer = self._of[name] = Consumer(generation)
            try:
                self._read_all(name)
            except kvclient.CursorExpired as error:
                if not consumer.may_expire:
                    raise Failure("expired cursor", f"in keyspace {name}: {error}") from error
                world.notes["cursors expired"] += 1
                self._of[name] = Consumer(generation)
                self._read_all(name)
            consumer.lost, consumer.quorums = set(), set()

    def compare(self, name: str, contents: Contents) -> None:
        """Check that a keyspace's view equals its contents, or does so once expiries are known."""
        world, deadline = self._world, time.monotonic() + _EXPIRY_DELAY_S
        while difference := self._of[name].difference(contents):
            if time.monotonic() > deadline:
                raise Failure("wrong feed", f"in keyspace {name}, {difference}")
            time.sleep(0.1)
            self._read_all(name)
            contents = world.caller.insist("listing", lambda: contents_of(self._space(name)))
        world.notes["feeds compared"] += 1

    def _turn_on(self, name: str) -> None:
        self._world.caller.insist(
            "turning a feed on",
            lambda: self._world.clients.get(NEW).alter_keyspace(name, feed=_RETENTION_S),
        )

    def _read_all(self, name: str) -> None:
        self._world.wait_until(
            f"the consumer of {name} has caught up",
            lambda: not any(self._of[name].read_page(self._space(name)) for _ in range(20)),
        )

    def _space(self, name: str):
        return self._world.clients.get(NEW).keyspace(name)
