"""Conditional calls of simulated clients, which kvclient's own engine sends and retries."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.operation import Operation
from kvproto.formats.conditional import Action, ConditionalRequest, Verdict
from tests.sim.checks.history import FAILED, OK, UNCERTAIN
from tests.sim.checks.linearizability import REJECTED, ConditionalCall
from tests.sim.world.calls import Call
from tests.sim.world.client import DEADLINE_US, Client
from tests.sim.world.keys import name_of, storage_key

Then = Callable[[ConditionalCall], None]


class _Calling(Call):
    """A conditional call in flight."""

    def __init__(
        self,
        client: Client,
        operation: ConditionalOperation,
        call: ConditionalCall,
        then: Then,
        resolutions: int,
    ) -> None:
        super().__init__(client, operation)
        self._call = call
        self._then = then
        self._resolutions = resolutions
        self._write_id = operation.write_id

    def on_sent(self, node: int, session: int) -> None:
        operation, checks = self._operation, self._client.cluster.watch.conditional
        is_restarted = self._write_id not in (b"", operation.write_id)
        if is_restarted and operation.may_have_applied and self._call.request.action is Action.ADD:
            # Sequences may have gaps, so the client abandons an uncertain addition and adds again.
            abandoned, self._call = self._call, replace(self._call, proposed={})
            checks.began(self._call)
            checks.ended(abandoned, UNCERTAIN)
        self._write_id = operation.write_id
        checks.steps.calls_by_id[operation.write_id] = self._call

    def on_acknowledged(self) -> None:
        """Ignore the verdict of one attempt; the engine decides whether it is final."""

    def set_result(self, result: Operation, /) -> None:
        call, cluster = self._call, self._client.cluster
        if result.error is None:
            call.result = result.result
            outcome = OK if call.result.verdict is Verdict.WON else REJECTED
        else:
            outcome = result.error.outcome if call.is_write else FAILED
        cluster.trace("ended", self._client.number, outcome, call.request.value)
        # The next step is deferred, because the engine is in the middle of processing a frame.
        if outcome == UNCERTAIN and self._resolutions:
            cluster.later(0, self._resolve)
            return
        cluster.watch.conditional.ended(call, outcome)
        cluster.later(0, partial(self._then, call))

    def _resolve(self) -> None:
        """Ask again under the same write id, as `Uncertain.resolve` does."""
        again = self._operation.resumed()
        waiter = _Calling(self._client, again, self._call, self._then, self._resolutions - 1)
        self._client._submit(again, waiter, None, DEADLINE_US)


def start_call(
    client: Client,
    key: bytes,
    request: ConditionalRequest,
    *,
    keyspace: str = "",
    at: int | None = None,
    timeout_us: int = DEADLINE_US,
    resolutions: int = 0,
    then: Then = lambda _: None,
) -> ConditionalCall:
    """Start a conditional call.

    Args:
        client: The caller.
        key: The key, in the syntax of tests/sim/world/keys.py.
        request: The action and its condition.
        keyspace: The keyspace's name; the cluster's first keyspace by default.
        at: The node that receives the first attempt.
        timeout_us: The time for the call, including its retries.
        resolutions: How often the caller tries to resolve an uncertain outcome.
        then: Receives the call when it has ended.
    """
    cluster = client.cluster
    keyspace = keyspace or cluster.keyspace.name
    name = storage_key(keyspace, key)
    ttl_ms = request.ttl_ms or 1_000 * (cluster.keyspace_of(name).ttl_s or 0)
    call = ConditionalCall(name, request, cluster.now_us, ttl_ms)
    cluster.watch.conditional.began(call)
    operation = ConditionalOperation(keyspace, name_of(key), request)
    client._submit(operation, _Calling(client, operation, call, then, resolutions), at, timeout_us)
    return call


def run_call(
    client: Client, key: bytes, request: ConditionalRequest, **options: object
) -> ConditionalCall:
    """Run the simulation until a conditional call has ended. See `start_call` for the options."""
    ended: list[ConditionalCall] = []
    start_call(client, key, request, then=ended.append, **options)
    assert client.cluster.run(4 * DEADLINE_US, until=lambda: bool(ended))
    return ended[0]
