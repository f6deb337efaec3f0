"""Questions to many nodes at once, answered by those that live.

Decides how long a dead or silent node may hold up a command that looks at the whole cluster: not at
all beyond one short time-out, since all are asked at once. Law: the answer to "how is the cluster"
never depends on any single node. Held by tests/unit/cli/test_ask.py. Plain calls, not the client:
it routes around what these commands want to see.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol, TypeVar

from kvnode.cli.errors import CommandError
from kvnode.core.settings import Limits
from kvproto import kv_pb2
from kvproto.status import Code, Status, StreamEnded, is_denial, login_failure
from kvproto.stream import ask
from kvproto.tls import TLS, usual

ANSWER_S = 1.0

SILENT = "silent"
"""It accepted the connection, or might have, and did not answer in time."""
REFUSED = "refused"
"""Nothing listens there."""


class _Message(Protocol):
    def SerializeToString(self) -> bytes: ...  # noqa: N802 (protobuf's name)


_Answer = TypeVar("_Answer")


def ask_all(
    addresses: Iterable[str],
    method: str,
    request: _Message,
    parse: Callable[[bytes], _Answer],
    *,
    timeout_s: float = ANSWER_S,
    tls: TLS | None = None,
    cluster_id: bytes = b"",
) -> dict[str, _Answer | str]:
    """Call `method` of /kvnode.v1.Cluster at all addresses at once; `tls` is what they are shown,
    if not what is usual. With `cluster_id`, a node of another cluster counts as REFUSED.

    Returns: for each address the answer, or why there is none: SILENT, REFUSED or the error's text.

    Raises: CommandError, if all that answer want to know who is asking or deny the request, or if
    a local certificate file is unusable.
    """
    path, data = f"/kvnode.v1.Cluster/{method}", request.SerializeToString()
    shown, strangers = tls or usual(), list[str]()
    if shown is not None:
        try:
            shown.context()
        except (OSError, ValueError) as error:
            raise CommandError(str(error)) from error

    async def said(address: str) -> _Answer | str:
        try:
            return parse(
                await ask(
                    address, path, data, timeout_s=timeout_s, tls=shown, cluster_id=cluster_id
                )
            )
        except StreamEnded as ended:
            if ended.status.code is Code.UNAUTHENTICATED:
                strangers.append(login_failure(address, str(ended)))
            elif ended.status.code is Code.FAILED_PRECONDITION:  # The TLS handshake failed.
                strangers.append(f"{address}: {ended}")
            elif is_denial(ended.status):
                strangers.append(f"permission denied: {ended.status.details}")
            return _why(ended.status)

    async def all_said() -> dict[str, _Answer | str]:
        asked = dict.fromkeys(addresses)
        return dict(zip(asked, await asyncio.gather(*map(said, asked)), strict=True))

    answers = asyncio.run(all_said())
    if strangers and all(isinstance(answer, str) for answer in answers.values()):
        raise CommandError(strangers[0])
    return answers


def statuses(addresses: Iterable[str], *, tls: TLS | None = None) -> dict[str, kv_pb2.Status | str]:
    """Return what each node says about itself."""
    request = kv_pb2.GetStatusRequest()
    return ask_all(addresses, "GetStatus", request, kv_pb2.Status.FromString, tls=tls)


def limits(addresses: Iterable[str], *, tls: TLS | None = None) -> list[Limits]:
    """Return the limits of each node that answers. Releases before 0.3.0 report the defaults."""
    answers = statuses(addresses, tls=tls).values()
    return [Limits.from_overrides(one.limits) for one in answers if not isinstance(one, str)]


def topology(addresses: Iterable[str], *, tls: TLS | None = None) -> kv_pb2.Topology | None:
    """Return the newest topology that any of the nodes knows."""
    request = kv_pb2.GetTopologyRequest()
    answers = ask_all(addresses, "GetTopology", request, kv_pb2.Topology.FromString, tls=tls)
    known = [answer for answer in answers.values() if isinstance(answer, kv_pb2.Topology)]
    return max(known, key=lambda answer: answer.epoch, default=None)


def _why(status: Status) -> str:
    """Return why a node gave no answer."""
    match status.code:
        case Code.DEADLINE_EXCEEDED:
            return SILENT
        case Code.UNAVAILABLE:
            return REFUSED
        case code:
            return f"{code.name}: {status.details}"
