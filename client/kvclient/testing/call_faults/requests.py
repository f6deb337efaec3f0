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
from kvclient._calls.commands import Pipeline, request_of
from kvclient._calls.connection import Connection
from kvclient._calls.read_ahead import fetch_page
from kvclient._routing.kinds import INCREMENT
from kvclient._routing.operation import Operation
from kvclient._routing.retry import Code, Refusal, error_at_deadline
from kvclient._sessions.session import Session
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.errors import KVError, Timeout, Unavailable, Uncertain
from kvclient.testing.call_faults.calls import current_site
from kvclient.testing.call_faults.outcomes import SENT, Outcome, possible_outcomes
from kvclient.testing.call_faults.script import Script
from kvclient.testing.files import KitError
from kvproto import kv_pb2 as pb

_CHANGES = ("create_", "alter_", "drop_", "remove_")
"""The prefixes of the methods that change a keyspace or a user."""


async def cluster_id(cluster: ClusterConnection, _timeout_s: float) -> object:
    """Return the id of a connection's cluster."""
    return cluster.topology.cluster_id


def describe(work: object) -> tuple[str, list[bytes], list[Outcome]]:
    """Return the kind of request that a connection's `call` sends, its keys and its outcomes."""
    if isinstance(pipeline := getattr(work, "__self__", None), Pipeline):
        commands = [each.arguments for each in pipeline.request.commands]
        is_write = not all(pipeline.is_read)
        is_batch = len(commands) > 1 and all(each[0].upper() != b"MULTI" for each in commands)
        keys = [*dict.fromkeys(key for each in commands for key in each[1:2])]
        outcomes = possible_outcomes(is_write=is_write, is_batch=is_batch)
        return "write" if is_write else "read", keys, outcomes
    if (page := _page_request(work)) is not None:
        outcomes = possible_outcomes(is_write=False)
        outcomes += [Outcome.INTERRUPTED] * (page.what != pb.LIST_COUNT)
        return "scan", [page.collection or page.prefix], outcomes
    if (site := current_site("request")) is not None and site.method.startswith(_CHANGES):
        return "change", [], [Outcome.REFUSED, Outcome.APPLIED, Outcome.NEVER_APPLIED]
    return "request", [], [Outcome.REFUSED]


def _page_request(work: object) -> pb.ListRequest | None:
    return work.args[0] if isinstance(work, partial) and work.func is fetch_page else None


def failing(work: Work[Any], outcome: Outcome, script: Script) -> Work[Any]:
    """Return what a connection's `call` must run in place of `work`, or raise its error."""
    if isinstance(pipeline := getattr(work, "__self__", None), Pipeline):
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
    return (Unavailable if outcome is Outcome.REFUSED else unanswered)(outcome.message)


async def fail_operation(
    operation: Operation,
    session: Session | None,
    outcome: Outcome,
    script: Script,
    cluster: ClusterConnection,
    _timeout_s: float,
) -> None:
    """Finish an operation with the error that it would have at its deadline."""
    if outcome not in SENT and operation.kind is not INCREMENT:
        operation.session = session
        now = asyncio.get_running_loop().time()
        cluster.engine.preparer.prepare(operation, cluster.engine.session, now)
    if outcome is Outcome.APPLIED_LATE:
        late = copy(operation)
        late.tries = 1
        if late.timestamp and late.kind.may_restamp:
            late.kind = replace(late.kind, may_restamp=False)
        script.late_writes.append(late)
    is_refused = outcome is Outcome.REFUSED
    operation.may_have_applied |= operation.kind.is_write and not is_refused
    operation.failure = Refusal(Code.UNAVAILABLE if is_refused else Code.TIMEOUT, outcome.message)
    operation.is_done, operation.error = True, error_at_deadline(operation)


async def _fail_pipeline(
    pipeline: Pipeline,
    outcome: Outcome,
    script: Script,
    cluster: ClusterConnection,
    timeout_s: float,
) -> list[Any]:
    """Run the commands that reach the nodes, and return the reply or the error of each command."""
    outcomes = outcome.of_items(len(pipeline.is_read))
    replies: dict[int, Any] = {}
    if sent := [place for place, each in enumerate(outcomes) if each in SENT]:
        results = await _selected(pipeline, sent).run(cluster, timeout_s)
        replies = dict(zip(sent, results, strict=True))
    if outcome is Outcome.APPLIED_LATE:
        script.late_writes.append(_selected(pipeline, range(len(outcomes))))
    results = [
        replies[place] if each is None else error_of(each, is_write=not pipeline.is_read[place])
        for place, each in enumerate(outcomes)
    ]
    return pipeline.conclude(cluster, results)


def _selected(pipeline: Pipeline, places: Sequence[int]) -> Pipeline:
    commands = [pipeline.request.commands[place].arguments for place in places]
    return Pipeline(request_of(pipeline.request.keyspace, commands), repeat_writes=False)


def deliver(write: Operation | Pipeline, connection: Connection) -> None:
    """Send a write that was held back. The application's own client may be closed by now.

    Raises:
        KitError: The cluster is not available.
    """
    if isinstance(write, Pipeline):
        results = connection.call(write.run, None)
    else:
        connection.finish(write, None, None, as_stored=True)
        results = [write.error]
    for result in results:
        if isinstance(result, Unavailable | Uncertain):
            raise KitError(f"the write could not be applied at the end of the block: {result}")
