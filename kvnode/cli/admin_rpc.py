"""Sends an admin request to many nodes concurrently and collects the responses.

Dead or unresponsive nodes delay a command by one short timeout in total, and the result never
depends on any single node. The requests bypass the client, because it would route around the
failures that these commands are meant to show.

Every request follows a GetStatus, so that a node that is too old receives nothing else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Protocol, TypeVar

from kvnode.cli.errors import CommandError
from kvnode.core.settings import Limits
from kvproto import kv_pb2
from kvproto.policy.fan_out import wait_unless_down
from kvproto.policy.node_versions import NodeTooOld, require_supported
from kvproto.transport.status import Code, Status, StreamEnded, is_denial, login_failure
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import TLS, usual

TIMEOUT_S = 1.0
_GET_STATUS = "/kvnode.v1.Cluster/GetStatus"
_OTHER_NAMES_S = 2.0
"""How long the other nodes' lookups are awaited if one response is enough, and has arrived."""

TIMED_OUT = "timed out"
"""The result of a call to a node that may have accepted the connection, but did not respond in
time.
"""
REFUSED = "refused"
"""The result of a call to an address at which nothing listens."""


class OldNodeError(CommandError):
    """A node runs a version that this command does not support."""


class _Message(Protocol):
    def SerializeToString(self) -> bytes: ...  # noqa: N802 (protobuf's name)


_Answer = TypeVar("_Answer")


def call_all(
    addresses: Iterable[str],
    method: str,
    request: _Message,
    parse: Callable[[bytes], _Answer],
    *,
    timeout_s: float = TIMEOUT_S,
    tls: TLS | None = None,
    cluster_id: bytes = b"",
    skips_down: bool = False,
    needs_one: bool = False,
) -> dict[str, _Answer | str]:
    """Call a method of /kvnode.v1.Cluster on all addresses concurrently.

    Args:
        addresses: The nodes to call.
        method: The method's name.
        request: The request message.
        parse: Decodes a response.
        timeout_s: How long to wait for each node, once its name has been resolved.
        tls: The credentials to present. Defaults to those in the environment.
        cluster_id: If given, a node of another cluster counts as REFUSED.
        skips_down: Do not wait for a node that is down for the others. It counts as TIMED_OUT.
        needs_one: Once a node has responded, wait only briefly for the names of the others.

    Returns:
        For each address, the response, or else TIMED_OUT, REFUSED or the error's text.

    Raises:
        CommandError: No call succeeded and a node rejected the credentials or denied the request,
            or a local certificate file is unusable.
        OldNodeError: A node is too old.
    """
    path, data = f"/kvnode.v1.Cluster/{method}", request.SerializeToString()
    credentials, rejections = tls or usual(), list[CommandError]()
    if credentials is not None:
        try:
            credentials.context()
        except (OSError, ValueError) as error:
            raise CommandError(str(error)) from error

    send = partial(call_unary, timeout_s=timeout_s, tls=credentials, cluster_id=cluster_id)
    too_old: list[str] = []

    async def call_one(address: str) -> _Answer | str:
        try:
            status = await send(address, _GET_STATUS, b"")
            require_supported(kv_pb2.Status.FromString(status), address)
            return parse(status if path == _GET_STATUS else await send(address, path, data))
        except NodeTooOld as error:
            too_old.append(str(error))
            return str(error)
        except StreamEnded as ended:
            if ended.status.code is Code.UNAUTHENTICATED:
                text = login_failure(address, ended.status)
                rejections.append(CommandError(text, reason=ended.status.reason))
            elif ended.status.code is Code.FAILED_PRECONDITION:  # The TLS handshake failed.
                rejections.append(CommandError(f"{address}: {ended}"))
            elif is_denial(ended.status):
                rejections.append(CommandError(f"permission denied: {ended.status.details}"))
            return _failure_reason(ended.status)

    async def fetch(address: str, name: str) -> bytes:
        path = f"/kvnode.v1.Cluster/{name}"
        return await call_unary(address, path, b"", timeout_s=timeout_s, tls=credentials)

    async def call_each() -> dict[str, _Answer | str]:
        calls = {each: asyncio.create_task(call_one(each)) for each in dict.fromkeys(addresses)}
        if needs_one:
            _limit_after_first_response(calls.values(), _OTHER_NAMES_S + timeout_s)
        if skips_down:
            await wait_unless_down(calls, fetch)
        else:
            await asyncio.gather(*calls.values(), return_exceptions=True)
        return {at: TIMED_OUT if call.cancelled() else call.result() for at, call in calls.items()}

    answers = asyncio.run(call_each())
    if too_old:
        raise OldNodeError(min(too_old))
    if rejections and all(isinstance(answer, str) for answer in answers.values()):
        raise rejections[0]
    return answers


def _limit_after_first_response(
    calls: Collection[asyncio.Task[_Answer | str]], wait_s: float
) -> None:
    """Have the calls cancelled that still run `wait_s` after one of them has succeeded."""

    def cancel_all() -> None:
        for call in calls:
            call.cancel()

    def on_done(call: asyncio.Task[_Answer | str]) -> None:
        if not (call.cancelled() or call.exception() or isinstance(call.result(), str)):
            call.get_loop().call_later(wait_s, cancel_all)

    for call in calls:
        call.add_done_callback(on_done)


def statuses(
    addresses: Iterable[str], *, tls: TLS | None = None, skips_down: bool = False
) -> dict[str, kv_pb2.Status | str]:
    """Return each node's status, or the reason why it did not respond."""
    request, parse = kv_pb2.GetStatusRequest(), kv_pb2.Status.FromString
    return call_all(addresses, "GetStatus", request, parse, tls=tls, skips_down=skips_down)


def limits(addresses: Iterable[str], *, tls: TLS | None = None) -> list[Limits]:
    """Return the `[limits]` settings of each node that answers."""
    answers = statuses(addresses, tls=tls, skips_down=True).values()
    return [Limits.from_overrides(one.limits) for one in answers if not isinstance(one, str)]


def topology(addresses: Iterable[str], *, tls: TLS | None = None) -> kv_pb2.Topology | None:
    """Return the newest topology that any of the nodes knows."""
    request, parse = kv_pb2.GetTopologyRequest(), kv_pb2.Topology.FromString
    answers = call_all(
        addresses, "GetTopology", request, parse, tls=tls, skips_down=True, needs_one=True
    )
    known = [answer for answer in answers.values() if isinstance(answer, kv_pb2.Topology)]
    return max(known, key=lambda answer: answer.epoch, default=None)


def _failure_reason(status: Status) -> str:
    """Return the reason why a call failed: TIMED_OUT, REFUSED or the error's text."""
    match status.code:
        case Code.DEADLINE_EXCEEDED:
            return TIMED_OUT
        case Code.UNAVAILABLE:
            return REFUSED
        case code:
            return f"{code.name}: {status.details}"
