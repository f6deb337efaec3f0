"""Gives a request its injected outcome. The coroutines run in the event loop of its connection.

Invariant: a write that is held back has the write id, the timestamp and the causal context that it
would have been sent with. The nodes therefore treat it like a delayed message, and
`Uncertain.resolve` cannot apply it a second time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from copy import copy, deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from kvclient._calls.async_connection_base import Work
from kvclient._calls.call_hook import CallKind, ClientCall, LeaseCall, OperationsCall, WorkCall
from kvclient._calls.connection import Connection
from kvclient._calls.field_increments import FieldIncrement
from kvclient._calls.pipeline import Pipeline
from kvclient._calls.read_ahead import fetch_page
from kvclient._routing.increments import Increment
from kvclient._routing.operation import Operation
from kvclient._routing.retry import Code, Refusal, error_at_deadline
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.errors import KVError, Timeout, Unavailable, Uncertain
from kvclient.testing.call_faults import tears
from kvclient.testing.call_faults.calls import READS
from kvclient.testing.call_faults.outcomes import (
    REFUSALS,
    SENT,
    UNRESOLVED,
    Outcome,
    possible_outcomes,
)
from kvclient.testing.call_faults.script import Script
from kvclient.testing.files import KitError
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.policy.command_retries import POPS


async def cluster_id(cluster: ClusterConnection, _timeout_s: float) -> object:
    """Return the id of a connection's cluster."""
    return cluster.topology.cluster_id


def outcomes_of(call: ClientCall, *, can_tear: bool = False) -> list[Outcome]:
    """Return the ways in which a call can fail, and the crashes that can precede its end."""
    is_batch = False
    match call:
        case OperationsCall():
            is_batch = len(call.operations) > 1
            outcomes = possible_outcomes(is_write=call.kind is CallKind.WRITE, is_batch=is_batch)
        case LeaseCall(kind=CallKind.RELEASE):
            if not call.lease.remaining:
                return []
            outcomes = [Outcome.APPLIED, Outcome.LEASE_LOST, Outcome.NOT_RELEASED]
        case LeaseCall():
            outcomes = [Outcome.REFUSED, Outcome.NEVER_APPLIED, Outcome.LEASE_LOST]
        case WorkCall(kind=CallKind.CHANGE):
            outcomes = [Outcome.REFUSED, Outcome.APPLIED, Outcome.NEVER_APPLIED]
        case _:
            assert isinstance(call, WorkCall)
            *_, outcomes = describe(call.work)
            outcomes += [Outcome.PARTLY_APPLIED] * can_tear
    if call.kind in READS:
        return outcomes
    return [*outcomes, Outcome.CRASH_BEFORE, *[Outcome.CRASH_MIDWAY] * is_batch]


def describe(work: object) -> tuple[str, list[bytes], list[Outcome]]:
    """Return the kind of request that a connection's `call` sends, its keys and its outcomes."""
    if (pipeline := pipeline_of(work)) is not None:
        is_write = bool(pipeline.written_keys)
        outcomes = possible_outcomes(is_write=is_write, is_batch=len(pipeline.is_read) > 1)
        names = (each.arguments[0].upper() for each in pipeline.request.commands)
        if pipeline.call_id and not POPS.isdisjoint(names):
            # An item that its caller has not received is offered again.
            outcomes = [Outcome.REFUSED, Outcome.NEVER_APPLIED]
        return "write" if is_write else "read", [*dict.fromkeys(pipeline.keys)], outcomes
    if (page := _page_request(work)) is not None:
        outcomes = possible_outcomes(is_write=False)
        outcomes += [Outcome.INTERRUPTED] * (page.what != pb.LIST_COUNT)
        return "scan", [page.collection or page.prefix], outcomes
    return "request", [], [Outcome.REFUSED]


def pipeline_of(work: object) -> Pipeline | None:
    """Return the pipeline that a connection's `call` runs, if it runs one."""
    return owner if isinstance(owner := getattr(work, "__self__", None), Pipeline) else None


def _page_request(work: object) -> pb.ListRequest | None:
    return work.args[0] if isinstance(work, partial) and work.func is fetch_page else None


def failing(work: Work[Any], outcome: Outcome, script: Script) -> Work[Any]:
    """Return what a connection's `call` must run in place of `work`, or raise its error."""
    if (pipeline := pipeline_of(work)) is not None:
        return partial(_fail_pipeline, pipeline, outcome, script)
    if outcome is Outcome.INTERRUPTED and (page := deepcopy(_page_request(work))) is not None:
        page.limit = 1
        return partial(fetch_page, page, None)
    if outcome is Outcome.APPLIED:
        return partial(_lose_response, work)
    raise error_of(outcome, is_write=outcome is Outcome.NEVER_APPLIED)


async def _lose_response(work: Work[Any], cluster: ClusterConnection, timeout_s: float) -> None:
    await work(cluster, timeout_s)
    raise error_of(Outcome.APPLIED, is_write=True)


def error_of(outcome: Outcome, *, is_write: bool) -> KVError:
    """Return the error of a request that has an outcome."""
    unanswered = Uncertain if is_write else Timeout
    return (Unavailable if outcome in REFUSALS else unanswered)(outcome.message)


async def fail_operation(
    operation: Operation,
    session: Session | None,
    outcome: Outcome,
    script: Script,
    cluster: ClusterConnection,
    _timeout_s: float,
) -> None:
    """Finish an operation with the error that it would have at its deadline."""
    engine, write = cluster.engine, operation
    if outcome not in SENT:
        operation.session = session
        engine.preparer.prepare(operation, engine.session, asyncio.get_running_loop().time())
        if isinstance(operation, Increment):
            write = engine.increments.set_aside(operation, operation.timestamp)
    if outcome is Outcome.APPLIED_LATE:
        late = copy(write)
        late.tries = 1
        if late.kind.may_restamp:
            late.kind = replace(late.kind, may_restamp=False)
        script.late_writes.append(late)
    is_refused = outcome is Outcome.REFUSED
    operation.may_have_applied |= operation.kind.is_write and not is_refused
    operation.failure = Refusal(Code.UNAVAILABLE if is_refused else Code.TIMEOUT, outcome.message)
    operation.is_done, operation.error = True, (error := error_at_deadline(operation))
    if outcome in UNRESOLVED:
        error.reason = Reason.NOT_RESOLVED_IN_TIME


async def _fail_pipeline(
    pipeline: Pipeline,
    outcome: Outcome,
    script: Script,
    cluster: ClusterConnection,
    timeout_s: float,
) -> list[Any]:
    """Run the commands that reach the nodes, and return the reply or the error of each command."""
    writes = [place for place, is_read in enumerate(pipeline.is_read) if not is_read]
    outcomes = outcome.of_items(len(pipeline.is_read), writes)
    replies: dict[int, Any] = {}
    call_id = pipeline.call_id
    if sent := [place for place, each in enumerate(outcomes) if each in SENT]:
        selected = pipeline if len(sent) == len(outcomes) else _selected(pipeline, sent)
        results = await selected.run(cluster, timeout_s)
        replies = dict(zip(sent, results, strict=True))
        pipeline.call_id = call_id  # A move that has succeeded gives it up.
        pipeline._position = selected._position
    if outcome is Outcome.APPLIED_LATE:
        script.late_writes.append(pipeline)
    elif outcome is Outcome.PARTLY_APPLIED:
        await _apply_first_step(pipeline, cluster, timeout_s)
    results = [
        replies[place] if each is None else error_of(each, is_write=not pipeline.is_read[place])
        for place, each in enumerate(outcomes)
    ]
    return pipeline.conclude(cluster, results)


async def _apply_first_step(
    pipeline: Pipeline, cluster: ClusterConnection, timeout_s: float
) -> None:
    """Store a part of a pipeline's only write, as an attempt that `resolve` can complete."""
    if (step := await tears.first_step(pipeline, cluster, timeout_s)) is None:
        return  # The key has less to remove than in the first round.
    request = deepcopy(pipeline.request)
    name = request.commands[pipeline.is_read.index(False)].arguments[0]
    del request.commands[:]
    request.commands.add(arguments=step)
    request.may_divide = False
    part = Pipeline(request, repeat_writes=True)
    if part.call_id and pipeline.call_id and step[0] == name.upper():
        part.call_id = pipeline.call_id
    await part.run(cluster, timeout_s)
    pipeline._began, pipeline._position = pipeline._began or part._began, part._position


def _selected(pipeline: Pipeline, places: Sequence[int]) -> Pipeline:
    request = deepcopy(pipeline.request)
    del request.commands[:]
    request.commands.extend(pipeline.request.commands[place] for place in places)
    selected = Pipeline(request, repeat_writes=True)
    selected.call_id = selected.call_id and pipeline.call_id
    return selected


def end_late_attempts(work: object, script: Script) -> None:
    """Drop the held-back attempts that a command follows, because they have ended by then."""
    if (later := pipeline_of(work)) is None:
        return

    def has_ended(late: Operation | Pipeline) -> bool:
        if not isinstance(late, Pipeline) or not late.can_resume:
            return False
        if isinstance(late, FieldIncrement):  # A total can reach the other replicas at any time.
            return late is later
        is_same_keyspace = late.request.keyspace == later.request.keyspace
        return is_same_keyspace and not {*late.written_keys}.isdisjoint(later.written_keys)

    script.drop_late_writes(has_ended)


def deliver(write: Operation | Pipeline, connection: Connection) -> None:
    """Send a write that was held back. The application's own client may be closed by now.

    Raises:
        KitError: The cluster is not available.
    """
    if isinstance(write, Pipeline):
        results = connection.run_pipeline(write, None)
    else:
        connection.finish(write, None, None, as_stored=True)
        results = [write.error]
    for result in results:
        if isinstance(result, Unavailable | Uncertain):
            raise KitError(f"the write could not be applied at the end of the block: {result}")
