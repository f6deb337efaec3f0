"""Runs a command, a transaction or a script as one whole, at one moment (kvnode.core.base.moment).

Invariants:
- All requests of a whole judge expiry by the same time, however long it runs, up to `max_skew_ms`.
- What a whole adds to a key expires with that key, also if the expiry passes while it runs.
- Once a whole may have written, it waits out an overload for up to `timeout_ms` at each step. It
  holds only the requests of that step meanwhile, so the node's queues keep their limits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from kvnode.core.base.moment import PRESENT, Moment
from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.redis.procedures.steps import AsNode, Step, Steps, Traced, as_node, execute, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Host, Session, Whole, node_session
from kvnode.redis.values.headers import header_in, header_read, header_write
from kvnode.runtime.clients.requests import (
    ConditionalCall,
    Read,
    Request,
    Response,
    ScanRequest,
    Write,
)
from kvnode.runtime.clock import now_us
from kvproto.formats.conditional import Action
from kvproto.formats.reasons import Reason

T = TypeVar("T")


def new_moment(host: Host, *, stops_time: bool = True, accepts_loss: bool = False) -> Moment:
    """Return the moment of a whole that begins now, and has not been refused for lack of space."""
    return Moment(host.wall_ms() if stops_time else 0, is_admitted=True, accepts_loss=accepts_loss)


def as_whole(
    session: Session, moment: Moment, steps: Steps[T], *, must_finish: bool = False
) -> Steps[T]:
    """Run a generator that has not been started as a whole, and return its result.

    `must_finish` means that it continues a command which may have written already.

    Raises:
        CommandError: `steps` raised it, or members may outlive their key, which is UNCERTAIN.
    """
    whole, host = Whole(moment, must_finish), session.host
    resume: Callable[[Any], Step] = steps.send
    value: Any = None
    failures: list[CommandError] = []
    while True:
        session.whole = whole  # The commands of a pipeline share the session, and run in lockstep.
        try:
            step = resume(value)
        except StopIteration as done:
            result: T = done.value
            break
        except CommandError as error:  # A script keeps the writes that precede its error.
            failures.append(error)
            break
        finally:
            session.whole = value = None  # The responses may be large.
        requests = None
        if type(step) is list:
            step = requests = _in_moment(host, whole, step)
        elif isinstance(step, AsNode | Traced):
            step = step._replace(requests=(requests := _in_moment(host, whole, step.requests)))
        try:
            resume, value = steps.send, (yield step)
            if requests:
                whole.must_finish = whole.must_finish or _may_have_written(requests, value)
                if (whole.must_finish or moment.accepts_loss) and Failure in map(type, value):
                    if moment.accepts_loss:
                        value = yield from _pass_over_loss(step, requests, value)
                    if whole.must_finish:
                        value = yield from _outlast_overload(host, step, requests, value)
        except GeneratorExit:
            steps.close()
            raise
        except Exception as error:  # noqa: BLE001 (passed on to the generator)
            resume, value = steps.throw, error
    for name, expires_ms in whole.expiries.items():
        if name in whole.changed and expires_ms <= host.clock.last >> LOGICAL_BITS:
            yield from patiently(host, as_node(_cover_late_members(host, *name, whole.moment)))
    if failures:
        raise failures.pop()  # A variable would form a cycle with the traceback, and keep its data.
    return result


def patiently(host: Host, steps: Steps[T]) -> Steps[T]:
    """Run work on which a command that has written may depend, and wait out an overload for it."""
    return as_whole(node_session(host, ""), PRESENT, steps, must_finish=True)


def _in_moment(host: Host, whole: Whole, requests: list[Request]) -> list[Request]:
    """Return the requests with the whole's moment, unless they have their own."""
    if 0 < whole.moment.at_ms < host.wall_ms() - host.limits.max_skew_ms:
        whole.begin_again(host.wall_ms())  # The nodes may be purging what has expired since.
    moment, changed = whole.moment, []
    for request in requests:
        kind = type(request)
        # Members never expire by themselves, and commands share only the reads that are equal.
        is_member_read = kind is Read and request.collection
        if not (isinstance(request, ScanRequest) or is_member_read) and request.moment is PRESENT:
            if whole.expiries and kind is not Read:
                whole.changed.add((request.keyspace, request.collection))
            request = request._replace(moment=moment)
        changed.append(request)
    return changed


def _may_have_written(requests: list[Request], responses: list[Response]) -> bool:
    for request, response in zip(requests, responses, strict=True):
        if isinstance(response, Failure):
            if response.outcome is Outcome.UNCERTAIN:
                return True
        elif type(request) is Write or (
            type(request) is ConditionalCall and request.request.action is not Action.READ
        ):
            return True
    return False


def _outlast_overload(
    host: Host, step: Step, requests: list[Request], responses: list[Response]
) -> Steps[list[Response]]:
    """Repeat the requests that were refused with a delay for a retry, and return all responses."""
    end_us = now_us() + 1_000 * host.limits.timeout_ms
    while True:
        delays_ms = {
            place: each.retry_after_ms
            for place, each in enumerate(responses)
            if type(each) is Failure and each.code is ErrorCode.OVERLOADED and each.retry_after_ms
        }
        if not delays_ms or (left_us := end_us - now_us()) <= 0:
            return responses
        yield from sleep(min(max(delays_ms.values()) / 1e3, left_us / 1e6))
        responses = yield from _repeat(step, {at: requests[at] for at in delays_ms}, responses)


def _pass_over_loss(
    step: Step, requests: list[Request], responses: list[Response]
) -> Steps[list[Response]]:
    """Repeat the reads that have met a lost range, this time taking what is left for all."""
    again: dict[int, Request] = {
        place: request._replace(accepts_loss=True)
        for place, (request, response) in enumerate(zip(requests, responses, strict=True))
        if isinstance(request, Read | ScanRequest)
        and type(response) is Failure
        and response.reason is Reason.DATA_LOST
    }
    return (yield from _repeat(step, again, responses)) if again else responses


def _repeat(
    step: Step, by_place: dict[int, Request], responses: list[Response]
) -> Steps[list[Response]]:
    """Send some requests of a step again, and return the responses with theirs replaced."""
    again = [*by_place.values()]
    repeated = yield step._replace(requests=again) if isinstance(step, AsNode | Traced) else again
    replaced = dict(zip(by_place, repeated, strict=True))
    return [replaced.get(place, response) for place, response in enumerate(responses)]


def _cover_late_members(host: Host, keyspace: str, key: bytes, moment: Moment) -> Steps[None]:
    """Set a key's expiry again, which then also covers the members with later timestamps."""
    session = node_session(host, keyspace)
    try:
        header = header_in((yield from execute(header_read(session, key))))
        stamp = max(host.clock.tick(host.wall_ms()), header.touched + 1)
        if moment.at_ms < header.expiry <= stamp >> LOGICAL_BITS:
            write = header_write(session, key, header.touch(stamp, header.expiry))
            yield from execute(write._replace(moment=moment))
    except CommandError as error:
        text = f"the key has expired during the command, and may keep some members: {error}"
        raise CommandError(text, "UNCERTAIN") from None
