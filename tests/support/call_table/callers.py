"""The callers of the rows. Each has a key of its own, and a client behind a tap."""

from __future__ import annotations

import itertools
import reprlib
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from kvclient import Bounds, Client, Topology, Uncertain
from kvclient.testing import Cluster
from kvproto.formats.token import partition_of, token
from tests.support.call_table.rows import Row, Subject
from tests.support.call_table.taps import Held, Request, Tap, tapping

TARGET = "n1"
"""The node that gets each call first, and suffers the fault."""
TIMEOUT_S = 30
_CALLERS_PER_CLIENT = 16
_BOUNDS = Bounds(company_operations=0)
"""A call goes to its key's first replica, even if the client is about to write to another one."""

_brief = reprlib.Repr()
_brief.maxother = 300


class Caller:
    """Makes a row's call and then the opposite change, and notes what goes wrong.

    Attributes:
        request: The call's request, once the tap has been armed.
        was_hit: Whether the fault is known to have hit the call in flight.
        problems: What has gone wrong so far.
        allowed: The states in which the data may be in the end.
        is_certain: Whether all calls have succeeded.
        began_at: The monotonic time at which the row's call began.
        returned_at: The time at which it returned or raised, or None.
    """

    def __init__(self, row: Row, key: str, tap: Tap, db: Client) -> None:
        self.row, self.key, self.tap = row, key, tap
        self.handle = row.subject.open(db, key)
        self._needle = row.request or row.subject.routed_by(key)
        self.request, self.was_hit = Request(), True
        self.problems: list[str] = []
        self.allowed = [row.before]
        self.is_certain = True
        self.began_at = 0.0
        self.returned_at: float | None = None

    def prepare(self) -> None:
        """Write the state that the call must find. This also opens the call's connections."""
        subject = self.row.subject
        if self.row.before != subject.empty:
            subject.change(self.handle, self.key, subject.empty, self.row.before)
        assert subject.read(self.handle, self.key) == self.row.before, self.row.name

    def arm(self, held: Held) -> None:
        """Let the tap wait for the call's request."""
        self.request = self.tap.arm(self._needle, held)

    def run(self) -> None:
        """Make the call, check its effect, and make the opposite change."""
        row, self.began_at = self.row, time.monotonic()
        with self._step("the call", row.state_after_call, row.may_be_uncertain):
            try:
                result = row.call(self.handle, self.key)
            finally:
                self.tap.disarm(self._needle)
                self.returned_at = time.monotonic()
            if row.returns != result:
                self.problems.append(
                    f"returned {_brief.repr(result)}, not {_brief.repr(row.returns)}"
                )
        if not self.is_certain or row.is_read:
            return
        with self._step("the read after the call", row.state_after_call):
            self._compare("after the call", row.subject.read(self.handle, self.key))
        with self._step("the opposite change", row.state_after_undo, row.undo_may_be_uncertain):
            if row.undo is None:
                row.subject.change(self.handle, self.key, row.after, row.before)
            else:
                row.undo(self.handle, self.key)

    def state(self, db: Client) -> object:
        """Return the state of the data, as another client reads it."""
        return self.row.subject.read(self.row.subject.open(db, self.key), self.key)

    def check(self, db: Client, when: str) -> None:
        """Note a problem unless another client finds the data in an allowed state."""
        self._compare(when, self.state(db))

    def _compare(self, when: str, state: object) -> None:
        if state not in self.allowed:
            expected = " or ".join(map(_brief.repr, self.allowed))
            self.problems.append(f"{when} the data was {_brief.repr(state)}, not {expected}")

    @contextmanager
    def _step(self, what: str, state: object, may_be_uncertain: bool = False) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 (the table reports all its cells)
            partly = self.row.subject.partly(self.allowed[0], state) if may_be_uncertain else ()
            self.allowed, self.is_certain = [*self.allowed, *partly, state], False
            if not (may_be_uncertain and isinstance(error, Uncertain)):
                self.problems.append(f"{what} raised {_brief.repr(error)}")
        else:
            self.allowed = [state]


@contextmanager
def callers_of(
    cluster: Cluster, **bounds: float
) -> Iterator[Callable[[Iterable[Row]], list[Caller]]]:
    """Yield a function that returns new callers for rows, whose calls go to `TARGET` first.

    Callers share clients, unless their taps must let other requests pass before they hold one.
    `bounds` replaces fields of the clients' `Bounds`.
    """
    nodes = {name: cluster.node(name).address for name in cluster.ids}
    with cluster.client(timeout=TIMEOUT_S) as db:
        db.ping()
        topology = db.topology
    keys = (f"row {number}:" for number in itertools.count())

    def key_for(subject: Subject) -> str:
        return next(
            key
            for key in keys
            if subject.is_roaming or _is_led_by_target(topology, subject.routed_by(key))
        )

    def connect(*, is_exclusive: bool = False) -> tuple[Tap, Client]:
        tap = open_tap(is_exclusive=is_exclusive)
        client = Client(tap.url, timeout=TIMEOUT_S, bounds=replace(_BOUNDS, **bounds))
        return tap, clients.enter_context(client)

    def shared_clients() -> Iterator[tuple[Tap, Client]]:
        while True:
            yield from [connect()] * _CALLERS_PER_CLIENT

    def new_callers(rows: Iterable[Row]) -> list[Caller]:
        shared, callers = shared_clients(), []
        for row in rows:
            is_alone = row.request or row.subject.is_roaming or row.subject.is_large
            tap, db = connect(is_exclusive=row.subject.is_roaming) if is_alone else next(shared)
            callers.append(Caller(row, key_for(row.subject), tap, db))
        return callers

    with tapping(nodes, TARGET) as open_tap, ExitStack() as clients:
        yield new_callers


def _is_led_by_target(topology: Topology, key: bytes) -> bool:
    first = topology.walks[partition_of(token("default", key), topology.partition_bits)][0]
    return any((member.number, member.id) == (first, TARGET) for member in topology.members)
