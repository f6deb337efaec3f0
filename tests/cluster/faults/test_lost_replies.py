"""After a lost reply, a retry undoes no other client's change, and a pop still returns its job."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient.testing import Cluster
from tests.support.call_table.callers import callers_of
from tests.support.call_table.taps import Held
from tests.support.call_table.typed_rows import TYPED_ROWS
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

ROWS = {row.name: row for row in TYPED_ROWS}
POP_IN_DOUBT_S = 30


@pytest.fixture(scope="module")
def nodes():
    with Cluster(3, links=False) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def new_caller(nodes):
    with callers_of(nodes) as new:
        yield lambda row: new([row])[0]


@pytest.fixture
def other(nodes):
    with nodes.client(timeout=60) as db:
        yield db


def call_and_lose_reply(caller, other, meanwhile, *, breaks_connection):
    """Make a row's call. Once it has taken effect, run `meanwhile`, and only then let it retry."""
    caller.prepare()
    caller.arm(Held.REPLY | Held.RETRIES)
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(caller.row.call, caller.handle, caller.key)
        until(lambda: caller.state(other) == caller.row.after, what="the first attempt")
        meanwhile()
        assert caller.request.delivered.is_set()
        assert not call.done()
        if breaks_connection:
            caller.tap.reset()
        caller.tap.release(Held.RETRIES)
        return call.result()


@pytest.mark.parametrize("removal", ["discard", "clear"])
@pytest.mark.parametrize(
    "name",
    [
        "RemoteHash.put", "RemoteHash.setdefault", "RemoteHash.incr then discard", "RemoteSet.add",
        "RemoteSortedSet.put", "RemoteSortedSet.setdefault", "RemoteSortedSet.incr then discard",
    ],
)  # fmt: skip
def test_a_retry_does_not_bring_back_an_item_that_another_client_has_removed(
    new_caller, other, name, removal
):
    caller = new_caller(ROWS[name])
    cart = caller.row.subject.open(other, caller.key)
    remove = cart.clear if removal == "clear" else lambda: cart.discard("d")

    call_and_lose_reply(caller, other, remove, breaks_connection=True)

    assert "d" not in cart
    assert len(cart) == (0 if removal == "clear" else len(caller.row.before))


@pytest.mark.parametrize("name", ["RemoteHash.incr float", "RemoteSortedSet.incr"])
def test_a_retried_increment_keeps_the_value_that_another_client_has_assigned(
    new_caller, other, name
):
    caller = new_caller(ROWS[name])
    cart = caller.row.subject.open(other, caller.key)

    call_and_lose_reply(caller, other, lambda: cart.put("a", 70), breaks_connection=True)

    assert caller.state(other) == {"a": 70}


def test_a_pop_whose_reply_is_lost_loses_no_job(nodes, new_caller, other):
    callers = []
    for name in ("RemoteList.pop", "RemoteList.popleft", "RemoteList.popleft waiting"):
        for breaks_connection in (False, True):
            callers.append(caller := new_caller(ROWS[name]))
            job = call_and_lose_reply(
                caller, other, lambda: None, breaks_connection=breaks_connection
            )
            assert job == caller.row.returns
            caller.tap.reset()

    other.wait_converged()
    nodes.advance(POP_IN_DOUBT_S + 1)  # A job whose pop was not confirmed would now return.
    for _ in range(3):
        assert [each.state(other) for each in callers] == [each.row.after for each in callers]
        other.wait_converged()
