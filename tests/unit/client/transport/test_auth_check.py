"""What becomes of operations once no node will have their client."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace

import kvclient
from kvclient._routing.operation import ConnectionState
from kvclient._transport.auth_check import Rejection


@dataclass
class FakeEngine:
    """Operations that wait, and lanes."""

    states: tuple[ConnectionState, ...]
    pending: dict[int, SimpleNamespace] = field(default_factory=dict)
    ended: dict[int, Exception] = field(default_factory=dict)

    @property
    def connections(self) -> list[SimpleNamespace]:
        return [SimpleNamespace(state=state) for state in self.states]

    def finish(self, operation: SimpleNamespace, error: Exception) -> None:
        self.ended[operation.id] = error
        del self.pending[operation.id]


def operation(number: int, *, may_have_applied: bool = False) -> SimpleNamespace:
    return SimpleNamespace(
        id=number, may_have_applied=may_have_applied, is_put=True, others=(), replies=()
    )


def test_who_is_refused_everywhere_hears_so_at_once():
    engine = FakeEngine((ConnectionState.DOWN, ConnectionState.DOWN))
    engine.pending = {1: operation(1), 2: operation(2, may_have_applied=True)}
    rejection = Rejection(engine)
    rejection.fail_pending()
    assert engine.ended == {}
    rejection.refused("wrong name or password")
    assert isinstance(engine.ended[1], kvclient.Unauthenticated)
    assert 2 in engine.pending  # it may have had an effect: what became of it is not known
    engine.pending[3] = operation(3)
    rejection.fail_pending()
    assert 3 in engine.ended


def test_while_any_node_takes_them_operations_go_on():
    engine = FakeEngine((ConnectionState.DOWN, ConnectionState.READY), {1: operation(1)})
    rejection = Rejection(engine)
    rejection.refused("unknown")
    engine.states = (ConnectionState.DOWN, ConnectionState.DOWN)
    rejection.fail_pending()
    assert engine.ended == {}
