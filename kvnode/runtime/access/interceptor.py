"""Authenticates and authorizes the calls that reach the grpcio server.

That server receives decrypted calls on a loopback port, which any local process can reach. It
therefore accepts only connections relayed from the node's own port, where the gate knows the caller
of each. Every other connection is rejected as unauthenticated.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.principals import CALLER, FORWARDED_HEADER, Principal
from kvnode.runtime.grpc_wire import STATUS_CODES, abort_call
from kvproto.transport.status import Code, StreamEnded

Admit = Callable[[Any], Awaitable[None]]


class AuthInterceptor(grpc.aio.ServerInterceptor):
    """Authenticates and authorizes the caller before every method of the grpcio server."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._guarded: dict[str, Any] = {}

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Return the requested method's handler, wrapped in authentication and permission
        checks.
        """
        path = handler_call_details.method
        if path not in self._guarded:
            handler = await continuation(handler_call_details)
            if handler is None:
                return None  # grpcio then answers UNIMPLEMENTED
            self._guarded[path] = _guarded(handler, self._admission(path))
        return self._guarded[path]

    def _admission(self, path: str) -> Admit:
        async def admit(context: Any) -> None:
            try:
                caller = await self._caller(context)
                self._gate.admit(caller, path)
            except StreamEnded as refused:
                code, details, reason = refused.status
                await abort_call(context, STATUS_CODES[code], details, reason)
            CALLER.set(caller)

        return admit

    async def _caller(self, context: Any) -> Principal:
        _, _, port = context.peer().rpartition(":")
        connection = self._gate.relayed.get(int(port)) if port.isdigit() else None
        if connection is None:
            raise StreamEnded(
                Code.UNAUTHENTICATED,
                "this is an internal port: connect to the node's configured port",
            )
        metadata = dict(context.invocation_metadata() or ())
        caller = await self._gate.authenticate(connection, str(metadata.get("authorization", "")))
        if caller.node and FORWARDED_HEADER in metadata:
            return await self._gate.forwarded_user(metadata[FORWARDED_HEADER])
        return caller


def _guarded(handler: Any, admit: Admit) -> Any:
    """Wrap a handler so that it starts only after the caller is authorized.

    gRPC reads the whole request of a unary method before it calls that method. So every method is
    registered as taking a stream, which looks the same on the wire, and reads its request itself.
    """
    answers = _word(handler.response_streaming)
    method = getattr(handler, f"{_word(handler.request_streaming)}_{answers}")

    async def begin(requests: Any, context: Any) -> Any:
        await admit(context)
        if handler.request_streaming:
            return requests
        request = await context.read()
        if request is grpc.aio.EOF:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
        return request

    async def plain(requests: Any, context: Any) -> Any:
        return await method(await begin(requests, context), context)

    async def yielding(requests: Any, context: Any) -> Any:
        async for answer in method(await begin(requests, context), context):
            yield answer

    return getattr(grpc, f"stream_{answers}_rpc_method_handler")(
        yielding if inspect.isasyncgenfunction(method) else plain,
        request_deserializer=handler.request_deserializer,
        response_serializer=handler.response_serializer,
    )


def _word(is_stream: bool) -> str:
    return "stream" if is_stream else "unary"


def interceptors(gate: Gate | None) -> list[Any]:
    """Return the interceptors for the grpcio server: none if authentication (`gate`) is off."""
    return [] if gate is None else [AuthInterceptor(gate)]
