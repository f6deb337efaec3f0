"""A fake of the context that gRPC passes to the handler of a call."""

from __future__ import annotations

import grpc


class Aborted(grpc.aio.AbortError):
    """The handler aborted the call. The arguments are the status code and the message."""


class FakeContext:
    """The context of a call that has `left_s` seconds until its deadline, or no deadline."""

    def __init__(self, left_s: float | None = None) -> None:
        self._left_s = left_s

    def time_remaining(self) -> float | None:
        return self._left_s

    async def abort(self, code: grpc.StatusCode, text: str, *, trailing_metadata=()) -> None:
        error = Aborted(code, text)
        error.trailers = dict(trailing_metadata)
        raise error
