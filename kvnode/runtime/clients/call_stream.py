"""The node's end of a stream on which a client runs concurrent calls, each with an id.

The RPCs `Lists`, `ChangePages` and `Commands` all work this way. This module reads their requests,
writes their responses, and ends their streams. A subclass for each RPC runs the calls.

Invariants:
- A call that fails is answered with its failure, and the stream stays open.
- A request that cannot be parsed ends the stream.
- While a stream is full, its further requests stay unread.
- A client that has closed its side still receives its outstanding responses.
- No call starts after the stream has ended, and every response is released exactly once.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from enum import Enum, auto
from typing import Generic, TypeVar

from kvnode.runtime.clients.validation import InvalidOperation
from kvnode.runtime.duplex import converse
from kvnode.runtime.grpc_wire import Stream
from kvproto.transport.status import Code, StreamEnded

ResponseT = TypeVar("ResponseT")

_POLL_S = 0.25
"""Seconds between two checks whether a client that has closed its side is still connected."""


class Delivery(Enum):
    """What became of a response."""

    SENT = auto()
    UNCERTAIN = auto()
    """Its write failed, so it may have arrived."""
    DROPPED = auto()
    """The stream ended before it was written."""


class CallStream(ABC, Generic[ResponseT]):
    """Serves the stream of one client. A subclass passes each call's response to `_respond`."""

    def __init__(self) -> None:
        self._unsent: deque[ResponseT] = deque()
        """The responses that have not been released, including those in the current write."""
        self._is_ended = False
        self._has_unsent, self._has_written = asyncio.Event(), asyncio.Event()
        self._reader: asyncio.Task[None] | None = None

    # ---- what each RPC defines -----------------------------------------------------------

    @property
    @abstractmethod
    def is_busy(self) -> bool:
        """Whether a call is running, or its response has not been written yet."""

    @property
    @abstractmethod
    def _is_full(self) -> bool:
        """Whether responses must be written before another request is read."""

    @abstractmethod
    def _on_request(self, data: bytes) -> bool:
        """Start, refuse or cancel a call, and return whether reading must pause.

        A pause lasts for one pass of the event loop, and then for as long as the stream is full.

        Raises:
            InvalidOperation: The request is malformed, which ends the stream.
        """

    @abstractmethod
    async def _encode(self, responses: Sequence[ResponseT]) -> list[bytes]:
        """Return the messages of the next write: one for each of the first responses, or of all."""

    @abstractmethod
    def _release(self, response: ResponseT, delivery: Delivery) -> None:
        """Free the resources that a response holds."""

    @abstractmethod
    def _abandon_calls(self) -> None:
        """Give up the running calls, because the stream has ended."""

    # ---- the stream ----------------------------------------------------------------------

    async def serve(self, stream: Stream) -> None:
        """Serve the stream until it ends.

        Raises:
            StreamEnded: A request is malformed.
        """
        try:
            await converse(
                reader=self._read(stream), writer=self._write(stream), stop_writer=self.end
            )
        except InvalidOperation as exc:
            raise StreamEnded(Code.INVALID_ARGUMENT, str(exc)) from exc
        finally:
            self.end()
            while self._unsent:
                self._release(self._unsent.popleft(), Delivery.DROPPED)

    def end(self) -> None:
        """End the stream after the current write, even if it has unanswered calls."""
        self._is_ended = True
        self._has_unsent.set()
        if self._reader is not None:
            self._reader.cancel()
        self._abandon_calls()

    def _respond(self, response: ResponseT) -> None:
        """Queue a response for the next write."""
        if self._is_ended:
            self._release(response, Delivery.DROPPED)
        else:
            self._unsent.append(response)
            self._has_unsent.set()

    async def _read(self, stream: Stream) -> None:
        self._reader = asyncio.current_task()
        while await stream.read_each(lambda data: self._is_ended or self._on_request(data)):
            await asyncio.sleep(0)
            while self._is_full:
                self._has_written.clear()
                await self._has_written.wait()
        while self.is_busy:
            self._has_written.clear()
            try:
                async with asyncio.timeout(_POLL_S):
                    await self._has_written.wait()
            except TimeoutError:
                await stream.read()  # This raises StreamEnded if the client has disconnected.

    async def _write(self, stream: Stream) -> None:
        while not self._is_ended:
            if not self._unsent:
                self._has_unsent.clear()
                await self._has_unsent.wait()
                continue
            messages = await self._encode(list(self._unsent))
            delivery = Delivery.UNCERTAIN
            try:
                await stream.write(*messages)
                delivery = Delivery.SENT
            finally:
                for _ in messages:
                    self._release(self._unsent.popleft(), delivery)
            self._has_written.set()
