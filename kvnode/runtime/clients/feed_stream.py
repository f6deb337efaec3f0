"""The `ChangePages` RPC: a stream on which a client runs concurrent calls of the change feed.

Invariants:
- A request that repeats the id of a call in flight ends the stream.
- Pages that the client has not read count against the node's memory budget for responses.
- While `_UNWRITTEN_MAX` responses wait for the client, its further requests stay unread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvnode.core.constants import OVERLOADED_RETRY_MS
from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.call_stream import CallStream, Delivery
from kvnode.runtime.clients.codec import never_begun
from kvnode.runtime.clients.feed_codec import decode_changes, encode_changes
from kvnode.runtime.clients.feeds import FeedService
from kvnode.runtime.clients.request_codec import encode_failure
from kvnode.runtime.clients.unary import parse
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvnode.runtime.grpc_wire import OTHER_CLUSTER
from kvnode.runtime.memory_budget import MemoryBudget
from kvproto import kv_pb2

_UNWRITTEN_MAX = 32
_FOREIGN = never_begun(0, Outcome.NONE, ErrorCode.UNAVAILABLE, OTHER_CLUSTER)
_NO_MEMORY = never_begun(
    0, Outcome.NONE, ErrorCode.OVERLOADED,
    "too many bytes of responses are waiting to be read", retry_ms=OVERLOADED_RETRY_MS,
)  # fmt: skip


class FeedStream(CallStream[bytes]):
    """Serves the `ChangePages` stream of one client.

    Args:
        feeds: Runs the calls.
        validator: Provides the topology.
        memory: The budget for responses that clients have not read yet.
        fail: Stops the node because of a bug.
    """

    def __init__(
        self,
        feeds: FeedService,
        validator: Validator,
        memory: MemoryBudget,
        fail: Callable[[BaseException], None],
    ) -> None:
        super().__init__()
        self._feeds, self._validator, self._memory, self._fail = feeds, validator, memory, fail
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._held_bytes = 0

    @property
    def is_busy(self) -> bool:
        """Whether a call is running, or its page has not been written yet."""
        return bool(self._calls or self._unsent)

    @property
    def _is_full(self) -> bool:
        return len(self._unsent) >= _UNWRITTEN_MAX

    def _on_request(self, data: bytes) -> bool:
        wire = parse(kv_pb2.ChangesRequest, data)
        if wire.cancel:
            if (call := self._calls.pop(wire.id, None)) is not None:
                call.cancel()
        elif wire.id in self._calls:
            raise InvalidOperation(f"a call with id {wire.id} is already in flight")
        else:
            self._calls[wire.id] = asyncio.create_task(self._call(wire))
        return True  # The call is admitted or refused before the next request is read.

    async def _call(self, wire: kv_pb2.ChangesRequest) -> None:
        try:
            response = await self._response(wire)
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._fail(exc)
            return
        del self._calls[wire.id]
        self._memory.take(len(response))
        self._held_bytes += len(response)
        self._respond(response)

    async def _response(self, wire: kv_pb2.ChangesRequest) -> bytes:
        if wire.cluster_id not in (b"", self._validator.topology.cluster_id):
            return self._failure(wire.id, _FOREIGN)
        page = await self._feeds.changes(decode_changes(wire), CALLER.get())
        if isinstance(page, Failure):
            return self._failure(wire.id, page)
        response = await encode_changes(page, wire.id)
        fits = self._memory.has_room(len(response), held=self._held_bytes)
        return response if fits else self._failure(wire.id, _NO_MEMORY)

    def _failure(self, wire_id: int, failure: Failure) -> bytes:
        message = encode_failure(failure, self._validator)
        return kv_pb2.ChangesResponse(id=wire_id, failure=message).SerializeToString()

    async def _encode(self, responses: Sequence[bytes]) -> list[bytes]:
        return [responses[0]]  # Each page gives its memory back as soon as it has been written.

    def _release(self, response: bytes, delivery: Delivery) -> None:
        self._memory.give_back(len(response))
        self._held_bytes -= len(response)

    def _abandon_calls(self) -> None:
        for call in self._calls.values():
            call.cancel()
