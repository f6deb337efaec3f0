"""The callers of the rows. Each has a key of its own, and a client behind a tap."""

from __future__ import annotations

import itertools
import reprlib
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

import grpc

from kvclient import Bounds, Client, Topology, Uncertain
from kvclient.testing import Cluster
from kvproto.formats.token import partition_of, token
from tests.support.call_table.rows import Row, Subject
from tests.support.call_table.taps import Held, Request, Tap, tapping

TARGET = "n1"
"""The node that gets each call first, and suffers the fault."""
TIMEOUT_S = 30
_CALLERS_PER_CLIENT = 16
TO_FIRST_REPLICA = Bounds(company_operations=0)
"""A call goes to its key's first replica, even if the client is about to write to another one."""

_brief = reprlib.Repr()
_brief.maxother = 300


class Caller:
    """Makes a row's call and then the opposite change, and notes what goes wrong.

    Attributes:
        request: The call's request, once the tap has been armed.
        was_hit: Whether the fault is known to have hit the call in flight.
        steps: Each step that has ended, with the error that it raised, or None.
        wrong: The wrong results and wrong states that have been found.
        allowed: The states in which the data may be in the end.
        began_at: The monotonic time at which the row's call began.
        returned_at: The time at which it returned or raised, or None.
    """

    def __init__(self, row: Row, key: str, tap: Tap, db: Client, stock: object = None) -> None:
        self.row, self.key, self.tap = row, key, tap
        self.handle = row.subject.open(db, key)
        self._stock = stock
        # A new connection begins with a greeting, and the empty needle matches that.
        self._needle = b"" if row.is_first_call else row.request or row.subject.routed_by(key)
        self.request, self.was_hit = Request(), True
        self.steps: dict[str, str | None] = {}
        self.wrong: list[str] = []
        self._forbidden_errors: list[str] = []
        self.allowed = [row.before]
        self.began_at = 0.0
        self.returned_at: float | None = None

    @property
    def errors(self) -> list[str]:
        """The errors that the steps have raised."""
        return [f"{step} raised {error}" for step, error in self.steps.items() if error]

    @property
    def is_certain(self) -> bool:
        """Whether all steps have succeeded."""
        return not self.errors

    @property
    def problems(self) -> list[str]:
        """All that has gone wrong, except for an `Uncertain` that the row allows."""
        return [*self._forbidden_errors, *self.wrong]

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
                result = row.call(self._stock if row.connect else self.handle, self.key)
            finally:
                self.tap.disarm(self._needle)
                self.returned_at = time.monotonic()
            if row.returns != result:
                self.wrong.append(f"returned {_brief.repr(result)}, not {_brief.repr(row.returns)}")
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
            self.wrong.append(f"{when} the data was {_brief.repr(state)}, not {expected}")

    @contextmanager
    def _step(self, what: str, state: object, may_be_uncertain: bool = False) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 (the table reports all its cells)
            self.allowed, self.steps[what] = [*self.allowed, state], _describe(error)
            if not (may_be_uncertain and isinstance(error, Uncertain)):
                self._forbidden_errors.append(self.errors[-1])
        else:
            self.allowed, self.steps[what] = [state], None


def _describe(error: Exception) -> str:
    is_grpc = isinstance(error, grpc.Call)
    text = f"{error.code().name}: {error.details()}" if is_grpc else str(error)
    return f"{type(error).__name__}({text[: _brief.maxother]})"


@contextmanager
def callers_of(
    cluster: Cluster, bounds: Bounds = TO_FIRST_REPLICA
) -> Iterator[Callable[[Iterable[Row]], list[Caller]]]:
    """Yield a function that returns new callers for rows, whose calls go to `TARGET` first.

    Callers share clients, unless their taps must let other requests pass before they hold one.
    A stock client has a tap to itself.
    """
    nodes = {name: cluster.node(name).address for name in cluster.ids}
    with cluster.client(timeout=TIMEOUT_S) as db:
        db.ping()
        topology = db.topology
    keys = (f"row {number}:" for number in itertools.count())

    def key_for(subject: Subject) -> str:
        return next(key for key in keys if subject.is_roaming or is_aimed(subject, key))

    def is_aimed(subject: Subject, key: str) -> bool:
        own, routed_by = key.encode(), subject.routed_by(key)
        # A value in parts begins with a read of its own key. If that went to the target, the client
        # would notice the fault, and read the parts elsewhere.
        is_noticed = routed_by != own and _is_led_by_target(topology, own)
        return _is_led_by_target(topology, routed_by) and not is_noticed

    def connect(*, is_exclusive: bool = False) -> tuple[Tap, Client]:
        tap = open_tap(is_exclusive=is_exclusive)
        client = Client(tap.url, timeout=TIMEOUT_S, bounds=bounds)
        return tap, clients.enter_context(client)

    def shared_clients() -> Iterator[tuple[Tap, Client]]:
        while True:
            yield from [connect()] * _CALLERS_PER_CLIENT

    def new_callers(rows: Iterable[Row]) -> list[Caller]:
        shared, callers = shared_clients(), []
        for row in rows:
            is_alone = row.request or row.subject.is_roaming or row.subject.is_large
            tap, db = connect(is_exclusive=row.subject.is_roaming) if is_alone else next(shared)
            stock = None
            if row.connect:
                tap = open_tap()
                opening = row.connect(tap.target_address, is_lazy=row.is_first_call)
                stock = clients.enter_context(opening)
            callers.append(Caller(row, key_for(row.subject), tap, db, stock))
        return callers

    with tapping(nodes, TARGET) as open_tap, ExitStack() as clients:
        yield new_callers


def _is_led_by_target(topology: Topology, key: bytes) -> bool:
    first = topology.walks[partition_of(token("default", key), topology.partition_bits)][0]
    return any((member.number, member.id) == (first, TARGET) for member in topology.members)
