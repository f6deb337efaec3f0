"""A keyspace that is repeatedly created and dropped while it is in use, and its invariants.

Like real clients, the callers know only what nodes return. Each keeps one session across all
generations of the keyspace, and sends its contexts with its requests.

- 10-a-life-is-its-own: no read returns a value that was written in another generation.
- 10-sessions-go-on: no context that the cluster issued is later rejected as forged.
- 10-dropped-is-gone: a node that knows that a keyspace was dropped stores nothing more in it.

Until a generation is dropped, all other rules apply to it as well: this module records its callers'
writes in the checker's history. The design is in docs/internals/anti-entropy.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvnode.core.base.codes import Outcome
from kvnode.core.keys import StorageKey, decode_key
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    NodeNumber,
    PutResult,
    Result,
    SessionId,
)
from kvnode.core.writes.put import Delete
from kvnode.runtime.clients.codec import FORMAT
from kvproto import kv_pb2
from tests.sim.checks.history import NOT_APPLIED, OK, UNCERTAIN, Write
from tests.sim.checks.story import Broken
from tests.sim.world.keys import is_counted

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.sim.world.cluster import Cluster
    from tests.sim.world.front import Front

EXTRA = "extra"
"""The name of the temporary keyspace."""
_KEYS = 4
_DELETES = 0.2
"""The share of writes that are deletes."""
_EVERY_US = 150_000
_TIMEOUT_MS = 1_000


class Passing:
    """Runs and checks the operations on the temporary keyspace."""

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._generations: dict[bytes, set[int]] = {}
        """For each value that was put, the keyspace generations in which a node received it."""
        self._callers = 0
        self.reads = 0
        """The number of reads that returned a value."""

    def use(self, count: int, *, puts: float = 0.5) -> None:
        """Start a caller that sends `count` requests to random nodes. `puts` is the write share."""
        self._callers += 1
        _Caller(self._world, self._callers, count, puts)

    def read_all(self) -> None:
        """Read every key of the keyspace, if it exists, so that the rules for reads judge it."""
        if self._world.topology.keyspace(EXTRA) is None:
            return
        self._callers += 1
        caller = _Caller(self._world, self._callers, _KEYS, 0, is_in_order=True)
        self._world.run(_KEYS * _EVERY_US + 1_000 * _TIMEOUT_MS, until=caller.is_answered)

    def on_put(self, put: ClientWrite) -> None:
        """Record a write that a node receives from a caller or from another node.

        Only the node knows which generation of the keyspace the write is for, so the history of a
        write begins here. It begins again if the write is forwarded after the keyspace was dropped
        and recreated. Callers send each write once, and it is uncertain until the node responds.
        """
        if not _is_ours(put):
            return
        self._generations.setdefault(put.operation.value, set()).add(put.keyspace.generation)
        known = self._world.watch.writes_by_id.get(put.write_id)
        if self._world.is_dropped(put.key) or (known is not None and known.key == put.key):
            return
        value = None if isinstance(put.operation, Delete) else put.operation.value
        write = Write(
            put.key, value, put.operation.is_explicit, put.seen, self._world.now_us, w=put.w
        )
        write.level = self._world.watch.levels.of(put.key, put.scope)
        write.write_ids, write.stamps, write.outcome = [put.write_id], [put.timestamp], UNCERTAIN
        self._world.watch.began(write)

    def on_put_result(self, put: ClientWrite, result: Result) -> None:
        """Record the outcome of a caller's write."""
        if not _is_ours(put):
            return
        write = self._world.watch.writes_by_id[put.write_id]
        if isinstance(result, PutResult):
            write.outcome, write.may_lose = OK, result.newer != 0
        elif isinstance(result, Failure) and result.outcome is Outcome.NOT_APPLIED:
            write.outcome = NOT_APPLIED
        write.ended_us = self._world.now_us
        self._world.watch.ended(write)

    def on_get_result(self, request: ClientGet, result: Result) -> None:
        """Check that a read returns only values of its own keyspace generation."""
        if not _is_ours(request) or not isinstance(result, GetResult):
            return
        if result.value is None:
            return
        self.reads += 1
        generations = self._generations.get(result.value, set())
        if request.keyspace.generation not in generations:
            text = f"{result.value!r} was written in {sorted(generations)} and is read in {request}"
            raise Broken("10-a-life-is-its-own", f"seed {self._world.seed}: {text}")

    def on_stored(self, node: NodeNumber, key: StorageKey) -> None:
        """Check that a node stores no record in a keyspace that it knows was dropped."""
        incarnation = self._world.hosts[node].incarnation
        if incarnation is not None and incarnation.replica.is_dropped(key):
            text = f"node {node} stores {decode_key(key)}, which it knows to be dropped"
            raise Broken("10-dropped-is-gone", f"seed {self._world.seed}: {text}")


def _is_ours(request: ClientGet | ClientWrite) -> bool:
    return request.keyspace.name == EXTRA and not is_counted(request.key)


class _OneRequest:
    """The client's end of a stream that carries one request, and is closed after the response."""

    def __init__(
        self, world: Cluster, front: Front, then: Callable[[kv_pb2.PipelineResponse], None]
    ) -> None:
        self._world = world
        self._front = front
        self._then = then

    def send_back(self, session: SessionId, data: bytes) -> None:
        """Handle a frame from the node."""
        response = kv_pb2.PipelineResponse.FromString(data)
        self._then(response)
        if response.gets.id or response.puts.id or response.failures:
            self._world.later(0, lambda: self._front.close(session))


class _Caller:
    """One session that sends requests without waiting for responses."""

    def __init__(
        self, world: Cluster, number: int, count: int, puts: float, *, is_in_order: bool = False
    ) -> None:
        """Start sending. With `is_in_order`, use each key in turn instead of random ones."""
        self._is_in_order = is_in_order
        self._unanswered = count
        self._world = world
        self._number = number
        self._chance = world.chance(f"passing {number}")
        self._left = count
        self._puts = puts
        self._requested: dict[int, bytes] = {}
        self._contexts: dict[bytes, bytes] = {}
        self._epoch = 0
        world.later(_EVERY_US, self._send_request)

    def is_answered(self) -> bool:
        """Return whether every request has been sent and answered."""
        return self._unanswered <= 0

    def _on_response(self, response: kv_pb2.PipelineResponse) -> None:
        """Handle a node's response, and remember its contexts for later requests."""
        self._epoch = max(self._epoch, response.epoch)
        self._unanswered -= len(response.gets.id) + len(response.puts.id) + len(response.failures)
        for results in (response.gets, response.puts):
            for number, context in zip(results.id, results.context, strict=False):
                self._contexts[self._requested[number]] = context
        for failure in response.failures:
            # Only a node with the newest epoch counts; an older one would defer to other nodes.
            if failure.code == ErrorCode.INVALID_REQUEST and response.epoch == self._epoch:
                text = f"seed {self._world.seed}: a session is told: {failure.message}"
                raise Broken("10-sessions-go-on", text)

    def _send_request(self) -> None:
        self._left -= 1
        if self._left > 0:
            self._world.later(_EVERY_US, self._send_request)
        front = self._world.front(self._chance.choice([*self._world.hosts]))
        key = b"k%d" % (self._left if self._is_in_order else self._chance.randrange(_KEYS))
        is_put = self._chance.random() < self._puts
        if front is None or front.is_silent or front.is_closed:
            return
        self._requested[self._left] = key
        now_ms = self._world.now_us // 1_000
        request = kv_pb2.PipelineRequest(
            format=FORMAT, epoch=self._epoch, keyspaces=[EXTRA], sent_ms=now_ms
        )
        columns = request.puts if is_put else request.gets
        columns.id.append(self._left)
        columns.key.append(key)
        columns.context.append(self._contexts.get(key, b""))
        columns.timeout_ms.append(_TIMEOUT_MS)
        if is_put:
            is_delete = self._chance.random() < _DELETES
            request.puts.flags.append(kv_pb2.PUT_DELETE if is_delete else 0)
            request.puts.value.append(b"" if is_delete else b"%d.%d" % (self._number, self._left))
            request.puts.write_id.append(self._chance.randbytes(16))
            request.puts.timestamp.append(self._world.wall_ms << 16)
        session = front.open(_OneRequest(self._world, front, self._on_response))
        front.arrive(session, request.SerializeToString())
