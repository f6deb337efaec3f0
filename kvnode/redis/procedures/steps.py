"""The steps by which a command uses the store.

A command is a generator. It yields a step, is resumed with the step's result, and finally returns
its reply. It performs no I/O itself, so `Driver` can combine the requests of many commands into one
batch of the executor, without a task for each.

| a command yields | and is resumed with |
|---|---|
| a list of requests, to run with its caller's permissions | a list of their responses |
| `AsNode(requests)`, to run with all permissions | a list of their responses |
| `Traced(requests, trace)`, a list that belongs to a trace | a list of their responses |
| `LatchWait(hold, timeout_ms)` | None, once the hold is granted or the time is up |
| `Unbuffered(steps)`, to run beneath its write buffer | their result, or their exception |
| a future, to wait without the cost of a task | its result |
| a coroutine, for work other than reads and writes | its result, or its exception |
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Any, NamedTuple, TypeAlias, TypeVar

from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.core.requests.latches.requester import Hold
from kvnode.redis.protocol.replies import CommandError, WrongType
from kvnode.runtime.clients.requests import Read, Request, ScanRequest
from kvproto.formats.reasons import Reason
from kvproto.formats.traces import Trace

T = TypeVar("T")

REQUESTS_PER_STEP = 256
"""The most requests that one command has in flight. It sends further ones in later steps."""


class AsNode(NamedTuple):
    """Requests for the node's own bookkeeping. The command has checked its caller's rights."""

    requests: list[Request]


class Traced(NamedTuple):
    """A command's requests, to which kvnode.redis.monitoring.spans has attached its span."""

    requests: list[Request]
    trace: Trace


@dataclass(slots=True, eq=False)
class LatchWait:
    """A wait for latches that have been requested (kvnode.redis.values.latching)."""

    hold: Hold
    timeout_ms: int


class Unbuffered(NamedTuple):
    """Steps that use the store directly. kvnode.redis.values.buffer performs them."""

    steps: Steps[Any]


Step: TypeAlias = (
    list[Request] | AsNode | Traced | Unbuffered | LatchWait
    | asyncio.Future[Any] | Coroutine[Any, Any, Any]
)  # fmt: skip
Steps: TypeAlias = Generator[Step, Any, T]

_ERROR_CODES = {
    ErrorCode.UNAVAILABLE: "NOREPLICAS",
    ErrorCode.TIMEOUT: "TRYAGAIN",
    ErrorCode.OVERLOADED: "TRYAGAIN",
    ErrorCode.STALE_EPOCH: "TRYAGAIN",
    ErrorCode.STORAGE_FULL: "OOM",
    ErrorCode.UNAUTHENTICATED: "NOAUTH",
    ErrorCode.PERMISSION_DENIED: "NOPERM",
}


def error_of(failure: Failure) -> CommandError:
    """Return the error reply for a failed request."""
    if failure.outcome is Outcome.UNCERTAIN:
        return CommandError(failure.message, "UNCERTAIN")
    if failure.reason is Reason.WRONG_TYPE:
        return WrongType()
    return CommandError(
        failure.message, _ERROR_CODES.get(failure.code, "ERR"), failure.code, failure.reason
    )


def execute(request: Request) -> Steps[Any]:
    """Run one request, and return its result.

    Raises:
        CommandError: The request failed.
    """
    (response,) = yield [request]
    if isinstance(response, Failure):
        raise error_of(response)
    return response


def read_all(
    requests: Sequence[Request], keep: Callable[[Any], Any] | None = None
) -> Steps[list[Any]]:
    """Run any number of requests that change nothing, and return their results.

    `keep` reduces each result to the part that the caller needs.

    Raises:
        CommandError: A request failed.
    """
    results: list[Any] = []
    for start in range(0, len(requests), REQUESTS_PER_STEP):
        responses = yield list(requests[start : start + REQUESTS_PER_STEP])
        for response in responses:
            if isinstance(response, Failure):
                raise error_of(response)
        results += responses if keep is None else map(keep, responses)
    return results


def write_all(requests: Sequence[Request]) -> Steps[list[Any]]:
    """Run any number of writes to different keys, and return their results.

    Raises:
        CommandError: A write failed. The code is UNCERTAIN if any write may have been applied.
    """
    results: list[Any] = []
    for start in range(0, len(requests), REQUESTS_PER_STEP):
        results += yield list(requests[start : start + REQUESTS_PER_STEP])
        failures = [each for each in results[start:] if isinstance(each, Failure)]
        if not failures:
            continue
        worst = max(failures, key=lambda failure: failure.outcome)
        if applied := len(results) - len(failures):
            text = f"only {applied:,} of {len(requests):,} writes are confirmed: {worst.message}"
            raise CommandError(text, "UNCERTAIN")
        raise error_of(worst)
    return results


def wait(work: Coroutine[Any, Any, T]) -> Steps[T]:
    """Run a coroutine in a task, with the command's caller as `CALLER`, and return its result."""
    result: T = yield work
    return result


def sleep(seconds: float) -> Steps[None]:
    """Wait for some time. With 0, only let the other connections run."""
    return wait(asyncio.sleep(seconds))


def as_node(command: Steps[T], region: str = "") -> Steps[T]:
    """Run a generator's requests with all permissions, and return its result.

    If `region` is given, it becomes that of every request.
    """
    try:
        step = next(command)
        while True:
            if region and isinstance(step, list | AsNode):
                requests = step if isinstance(step, list) else step.requests
                step = [each._replace(region=region) for each in requests]
            step = yield from _pass_on(
                AsNode(step) if step and type(step) is list else step, command
            )
    except (StopIteration, _Returned) as done:
        result: T = done.value
        return result
    finally:
        command.close()


def without_use(command: Steps[T]) -> Steps[T]:
    """Run a generator whose reads do not count for the order of eviction, and return its result."""
    return with_requests(command, _not_as_use)


def _not_as_use(requests: list[Request]) -> list[Request]:
    return [
        each._replace(is_use=False) if isinstance(each, Read | ScanRequest) else each
        for each in requests
    ]


def with_requests(
    command: Steps[T],
    change: Callable[[list[Request]], list[Request]],
    on_responses: Callable[[list[Any]], None] = lambda _: None,
) -> Steps[T]:
    """Run a generator with the requests of each step changed, and return its result."""
    try:
        step = next(command)
        while True:
            if isinstance(step, list):
                step = change(step)
            elif isinstance(step, AsNode | Traced):
                step = step._replace(requests=change(step.requests))
            else:
                step = yield from _pass_on(step, command)
                continue
            responses = yield step
            on_responses(responses)
            step = command.send(responses)
            del responses  # They may be large.
    except (StopIteration, _Returned) as done:
        result: T = done.value
        return result
    finally:
        command.close()


def within(seconds: float, command: Steps[T], message: str) -> Steps[T]:
    """Run a generator that only reads. After some time, its requests fail with this message."""
    ends_at = monotonic() + seconds
    late = Failure(0, ErrorCode.TIMEOUT, Outcome.NONE, message, 0, ())
    try:
        step = next(command)
        while True:
            requests = step.requests if isinstance(step, AsNode | Traced) else step
            if isinstance(requests, list) and monotonic() >= ends_at:
                step = command.send([late] * len(requests))
            else:
                step = yield from _pass_on(step, command)
    except (StopIteration, _Returned) as done:
        result: T = done.value
        return result
    finally:
        command.close()


def together(
    commands: Sequence[Steps[T]], on_switch: Callable[[int], None] | None = None
) -> Steps[list[T]]:
    """Run generators in lockstep, with their requests in one list, and return their results.

    `on_switch` gets the position of each generator before that generator continues. If a write
    buffer fails a whole step, each generator gets that error, because it may have written before.
    """
    results: dict[int, T] = {}
    ready: list[tuple[int, Any]] = [(place, None) for place in range(len(commands))]
    while ready:
        requests: list[Request] = []
        waiting = []
        for place, value in ready:
            if on_switch is not None:
                on_switch(place)
            try:
                is_error = isinstance(value, CommandError)
                step = commands[place].throw(value) if is_error else commands[place].send(value)
                while not isinstance(step, list):
                    step = yield from _pass_on(step, commands[place])
            except _Returned as done:
                results[place] = done.value
            except StopIteration as done:
                results[place] = done.value
            else:
                waiting.append((place, len(requests), len(requests) + len(step)))
                requests += step
        try:
            responses = (yield requests) if requests else []
        except CommandError as error:
            ready = [(place, error) for place, _, _ in waiting]
        else:
            ready = [(place, responses[start:end]) for place, start, end in waiting]
    return [results[place] for place in range(len(commands))]


class _Returned(Exception):
    """Carries a generator's result through another generator, which StopIteration cannot cross."""

    def __init__(self, value: Any) -> None:
        super().__init__()
        self.value = value


def _pass_on(step: Step, command: Steps[Any]) -> Steps[Step]:
    """Have a step performed on its own, resume the command, and return the command's next step."""
    try:
        try:
            result = yield step
        except Exception as exc:  # noqa: BLE001 (passed on to the command)
            return command.throw(exc)
        return command.send(result)
    except StopIteration as done:
        raise _Returned(done.value) from None
