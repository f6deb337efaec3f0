"""Lets a command make its first reads while its latches are on their way, which saves a round trip.

The grants say whether another command may have written meanwhile (kvnode.core.requests.latches). If
so, the command starts again under its latches.

Invariant: until the grant, a command has done nothing but one step of reads.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from kvnode.redis.procedures.steps import AsNode, Step, Steps
from kvnode.redis.state.session import Session
from kvnode.redis.values.latching import await_grant
from kvnode.runtime.clients.requests import Read, ScanRequest

T = TypeVar("T")

_READS = frozenset((Read, ScanRequest))


class _Disturbed(Exception):  # It passes through the command, which must not catch it.
    """What the command has read so far may be outdated."""


def read_ahead(session: Session, begin: Callable[[], Steps[T]]) -> Steps[T]:
    """Run a command whose latches have been requested but not granted, and return its result.

    Before its first step, the command must have no effect that closing its generator leaves behind.

    Raises:
        CommandError: The command raised it, or did not get its latches.
    """
    steps = begin()
    try:
        step = next(steps)
        if not _only_reads(step):
            yield from confirm_latches(session)
        while True:
            resume: Callable[[Any], Step] = steps.send
            try:
                result = yield step
            except Exception as error:  # noqa: BLE001 (passed on to the command)
                resume, result = steps.throw, error
            if session.latches.is_reading_ahead:
                yield from confirm_latches(session)
            step = resume(result)
            del result  # The responses may be large.
    except StopIteration as done:
        reply: T = done.value
        return reply
    except _Disturbed:
        steps.close()
        steps = begin()
    except BaseException:
        steps.close()
        raise
    return (yield from steps)


def confirm_latches(session: Session) -> Steps[None]:
    """Wait for the latches if the command is reading ahead. Call this before an effect that is not
    a step, such as a call to another node.

    Raises:
        CommandError: The command did not get its latches.
    """
    held = session.latches
    if held.is_reading_ahead:
        held.is_reading_ahead, (hold,) = False, held.holds
        yield from await_grant(session, hold)
        if hold.is_disturbed:
            raise _Disturbed


def _only_reads(step: Step) -> bool:
    requests = step.requests if isinstance(step, AsNode) else step
    return isinstance(requests, list) and bool(requests) and _READS.issuperset(map(type, requests))
