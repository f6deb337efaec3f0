"""One process of the baseline chain in bench/peers/chain.py.

It forwards each message to the next process and relays the reply. The last process echoes the
message.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import grpc
import uvloop

HOST = "127.0.0.1"
_METHOD = "/chain.Chain/Pass"


def stream_on(channel: grpc.aio.Channel) -> Any:
    """Open a stream to the process at the other end."""
    return channel.stream_stream(_METHOD)()


class _Hop(grpc.GenericRpcHandler):
    """Forwards each message to the next process, or echoes it if there is none."""

    def __init__(self, following: int | None) -> None:
        self._following = following

    def service(self, _details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        return grpc.stream_stream_rpc_method_handler(self._pass)

    async def _pass(self, _requests: object, context: Any) -> None:
        if self._following is None:
            while (data := await context.read()) is not grpc.aio.EOF:
                await context.write(data)
            return
        async with grpc.aio.insecure_channel(f"{HOST}:{self._following}") as channel:
            stream = stream_on(channel)
            while (data := await context.read()) is not grpc.aio.EOF:
                await stream.write(data)
                await context.write(await stream.read())


async def serve(port: int, following: int | None) -> None:
    """Serve as one process of the chain until terminated."""
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((_Hop(following),))
    server.add_insecure_port(f"{HOST}:{port}")
    await server.start()
    await server.wait_for_termination()


def main(words: Sequence[str]) -> None:
    """Run with the arguments PORT [NEXT_PORT]."""
    port, *following = map(int, words)
    uvloop.run(serve(port, following[0] if following else None))


if __name__ == "__main__":
    main(sys.argv[1:])
