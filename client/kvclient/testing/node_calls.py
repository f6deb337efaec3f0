"""The blocking requests with which the kit inspects and controls single nodes.

They use no client, so no fault that a test has injected into its clients affects them. They also
work in a thread that runs an event loop.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import BinaryIO

from kvclient.testing._real_time import run_in_real_time
from kvclient.testing.files import KitError
from kvclient.testing.process import NodeProcess
from kvproto import kv_pb2 as pb
from kvproto.transport.status import StreamEnded
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import load

_STATUS_S = 5.0
_COMMAND_S = 30.0


def statuses(nodes: Sequence[NodeProcess]) -> dict[str, pb.Status]:
    """Return the statuses of the nodes that respond, by id."""
    return {name: pb.Status.FromString(it) for name, it in _fetch(nodes, "GetStatus").items()}


def newest_topology(nodes: Sequence[NodeProcess]) -> pb.Topology:
    """Return the newest topology that any of the nodes has, or raise KitError."""
    found = [pb.Topology.FromString(each) for each in _fetch(nodes, "GetTopology").values()]
    if not found:
        raise KitError("no node responds: start or resume one first")
    return max(found, key=lambda each: each.epoch)


def _fetch(nodes: Sequence[NodeProcess], method: str) -> dict[str, bytes]:
    responses = {}

    async def fetch(node: NodeProcess) -> None:
        with suppress(StreamEnded):
            responses[node.files.id] = await call_unary(
                node.files.address,
                f"/kvnode.v1.Cluster/{method}",
                b"",
                timeout_s=_STATUS_S,
                tls=node.tls,
            )

    async def fetch_all() -> None:
        await asyncio.gather(*map(fetch, nodes))

    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: run_in_real_time(fetch_all())).result()
    return responses


def run_commands(node: NodeProcess, commands: Iterable[Sequence[str]]) -> list[bytes]:
    """Run Redis commands that the client lacks, and return the strings in their replies.

    Raises:
        KitError: The node does not respond, or a command failed. No later command has been sent.
    """
    host, strings = "127.0.0.1", []
    try:
        with ExitStack() as stack:
            link = stack.enter_context(
                socket.create_connection((host, node.files.port), _COMMAND_S)
            )
            if node.tls is not None:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                load(context, node.tls.files)
                link = stack.enter_context(context.wrap_socket(link, server_hostname=host))
            replies = stack.enter_context(link.makefile("rb"))
            for command in commands:
                words = [b"$%d\r\n%s\r\n" % (len(each), each) for each in map(str.encode, command)]
                link.sendall(b"*%d\r\n%s" % (len(words), b"".join(words)))
                strings += _read_reply(replies)
    except (OSError, KitError) as error:
        raise KitError(f"{node.files.id}: {error}") from error
    return strings


def _read_reply(replies: BinaryIO) -> list[bytes]:
    line = replies.readline().rstrip()
    match line[:1]:
        case b"+":
            return [line[1:]]
        case b"$":
            return [replies.read(int(line[1:]) + 2)[:-2]]
        case b"*":
            return [each for _ in range(int(line[1:])) for each in _read_reply(replies)]
        case _:
            raise KitError(line[1:].decode(errors="replace") or "the node closed the connection")
