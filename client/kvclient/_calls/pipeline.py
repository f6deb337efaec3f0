"""Runs a pipeline of data commands at a replica of its first key, with failover between nodes.

Invariants:
- A pipeline is sent again only if it has had no effect, or if that cannot apply a write twice
  (kvproto.policy.command_retries).
- When it succeeds, each of its attempts has been answered or has ended.
- A pipeline that cannot be sent again waits for its node until its deadline.
- A withdrawn pop sends a request only to find out what an earlier attempt has removed.
- Once a write may have been applied, it never fails with an error whose outcome is `not applied`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvclient import errors
from kvclient._calls.commands import decoded, unsent_error
from kvclient._routing.outages import QuorumLost, is_lasting
from kvclient._routing.retry import WAS_CLOSED
from kvclient._transport.command_attempts import Answer
from kvclient._transport.command_streams import CommandStream
from kvclient._transport.topology_change import format_replies, with_node_ids
from kvclient.bounds import Bounds
from kvclient.errors import KVError, Reply, Uncertain, too_late_to_resolve, with_reason
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.policy.command_retries import (
    ATTEMPTS_MAX,
    CALL_ID_BYTES,
    MOVES,
    POPS,
    PUSHES,
    READS,
    is_idempotent,
    may_block,
    takes_call_id,
)
from kvproto.transport.status import Code, StreamEnded, Unanswered

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

_ADVICE = (
    "; repeating the call could apply it twice, so read the key to find out, or use a call that "
    "can be repeated, such as a put into a collection"
)
_TRANSIENT = (errors.Unavailable, errors.Timeout, errors.Overloaded, Uncertain)
"""The errors that may not occur a moment later."""
_LOCAL = (errors.StorageFull, errors.CorruptData)
"""The errors that another node may not have, but that waiting does not remove."""
_FINAL = (Reason.RECEIPT_LOST, Reason.DATA_LOST)
_CROWDED = (
    "other calls of this client kept the key busy, and this one was not sent: retry after a pause, "
    "use fewer concurrent callers, or spread the load over several keys"
)
_LINE_SHARE = 0.8
"""The share of its timeout for which a call waits in the client for its turn at its key."""
_AFTER_REFUSAL_S = 0.8
"""With this much time left, a refused call goes on, as only its node's link may have been slow."""
_NODE_SHARE = 0.9
"""The share of the time left in which the node may begin commands, so that it can still reply."""
_ALLOWANCE_MAX_S = 3.0
"""The limit up to which a call's failed attempts lengthen the allowance of its next one."""
_NO_WAIT = b"0.001"
"""The shortest timeout of a blocking command. Redis takes 0 to mean forever."""
_SCRIPTS = frozenset(b"EVAL EVAL_RO EVALSHA EVALSHA_RO FCALL FCALL_RO".split())


def _first_key(arguments: Sequence[bytes]) -> bytes:
    """Return the argument that routes a command. The keys of a script follow their number."""
    place = 3 if arguments[0].upper() in _SCRIPTS else 1
    return arguments[place] if len(arguments) > place else b""


class Pipeline:
    """The attempts to run one request.

    Args:
        request: The commands.
        repeat_writes: Whether writes are sent again if their outcome is unknown.
        is_exact: Whether a write is repeated only if its reply still describes the whole call.
    """

    def __init__(
        self, request: pb.CommandsRequest, *, repeat_writes: bool, is_exact: bool = False
    ) -> None:
        self.request = request
        self._commands = commands = [each.arguments[:] for each in request.commands]
        self.is_read = [each[0].upper() in READS for each in commands]
        self.keys = keys = [*map(_first_key, commands)]
        self._key = keys[0] if keys else b""
        pairs = [*zip(commands, self.is_read, strict=True)]
        self.written_keys = [key for key, x in zip(keys, self.is_read, strict=True) if not x]
        self._is_idempotent = [
            is_read or (repeat_writes and not is_exact and is_idempotent(each))
            for each, is_read in pairs
        ]
        self.is_blocking = len(commands) == 1 and may_block(commands[0])
        self.call_id = b""
        """Set while a retry would recognise all earlier attempts."""
        if repeat_writes and takes_call_id(commands):
            self.call_id = os.urandom(CALL_ID_BYTES)
        names = {each[0].upper() for each in commands} if self.call_id else set()
        self._is_pop = not (names.isdisjoint(POPS) and names.isdisjoint(MOVES))
        self._is_push = not names.isdisjoint(PUSHES)
        self._position, self._is_position_final = 0, False
        self.known_digest = 0
        """These three are as in `Attempt`."""
        self.replaced_digest = 0
        self.replaced_value: bytes | None = None
        self.rest: Sequence[bytes] = ()
        """These three are as in `CommandsResponse`, after the pipeline has succeeded."""
        self._attempts = 0
        """The number of attempts that may have been applied."""
        self._may_have_applied = [False] * len(commands)
        self._began = self._began_ms = 0
        self._failed_at = 0
        """A timestamp that precedes all writes which began after the call had failed."""
        self._replies: list[Any] | None = None
        self._least_s = 0.0
        self._after = 0
        """The end of the abandoned attempts on its keys."""
        self._tried: dict[str, Reply] = {}
        self._best: list[Any] = []
        """The results of the latest attempt that a node has answered, or else of the latest one."""
        self._is_answered = False
        self.can_withdraw = False
        """Set for a pop whose cancelled caller is going to call `withdraw`."""
        self._has_begun = self._is_withdrawn = False
        self._sent: tuple[CommandStream, Answer] | None = None
        """The attempt in flight. With `can_withdraw`, it outlasts its caller's cancellation."""
        self._answered_at = 0
        """A timestamp after the writes of the latest response, or 0 if its node has none."""
        self._expires_ms = 0
        """As in `CommandsResponse`."""

    @property
    def can_resume(self) -> bool:
        """Whether `run` can be called again after an uncertain outcome, to complete the writes."""
        return bool(self.call_id or all(self._is_idempotent)) and self._attempts < ATTEMPTS_MAX

    @property
    def may_have_applied(self) -> bool:
        """Whether an attempt may have written something."""
        return self._attempts > 0

    def withdraw(self) -> bool:
        """Make `run` only find out what a cancelled pop has removed, and reply None for nothing.

        Any thread may call this. Return False if the pop has not begun, and so removes nothing.
        """
        self._is_withdrawn = True
        return self._has_begun

    def undo(self, pop: Pipeline) -> None:
        """Make this write, which gives back a pop's member, yield to all writes since that pop.

        It also restores the expiry, which the key has lost if that member was its last.
        """
        self._failed_at = pop._answered_at
        self.request.expires_ms, self.request.keep_ttl = pop._expires_ms, bool(pop._expires_ms)

    def continue_with_rest(self) -> None:
        """Make `run` send the rest of a removal, as an attempt after one that was applied."""
        self.request.commands[0].arguments[2:] = self.rest
        self._replies, self._tried, self._is_answered = None, {}, False
        self._attempts, self._may_have_applied, self._began_ms = 1, [True], 0

    def _is_repeatable(self, place: int) -> bool:
        return self._is_idempotent[place] or bool(self.call_id)

    async def run(self, cluster: ClusterConnection, timeout_s: float) -> list[Any]:
        """Return the reply or the KVError of each command. After a success, nothing is sent."""
        self._has_begun = True
        if self._replies is not None:
            return self._replies
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        if self.is_blocking or self._attempts or self._is_withdrawn or not self._commands:
            return await self._run(cluster, deadline)
        lines, turn = cluster.commands.lines, asyncio.Event()
        name = self.request.keyspace, self._key, self._commands[0][0]
        has_turn = lines.join(name, turn)
        try:
            if not has_turn:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LINE_SHARE * timeout_s):
                        has_turn = await turn.wait()
            if has_turn:
                return await self._run(cluster, deadline)
            self._best = [errors.Overloaded(_CROWDED) for _ in self.is_read]
            return self._results(cluster)
        finally:
            if (following := lines.leave(name, turn, gives_up=not has_turn)) is not None:
                following.set()

    async def _run(self, cluster: ClusterConnection, deadline: float) -> list[Any]:
        loop, clock = asyncio.get_running_loop(), cluster.engine.clock
        began, rounds = loop.time(), 0
        now_ms = clock.wall_ms(began)
        self._began_ms = self._began_ms or now_ms
        if too_late := too_late_to_resolve(now_ms - self._began_ms, clock.max_skew_ms):
            return [too_late for _ in self.is_read]
        keyspace, outlast = self.request.keyspace, cluster.commands.outlast
        max_skew_ms = clock.max_skew_ms
        while True:
            may_change, rounds = False, rounds + 1
            for address in cluster.commands.addresses(keyspace, self._key, self._commands):
                if self._sent is None:
                    # The claims of a list's items are given back without a further attempt.
                    if self._is_withdrawn and (self._is_pop or not self._attempts):
                        return [None for _ in self.is_read]
                    self._after = await outlast(keyspace, self.written_keys, deadline)
                age_ms = clock.wall_ms(loop.time()) - self._began_ms
                if self._is_push and self._attempts and too_late_to_resolve(age_ms, max_skew_ms):
                    return self._results(cluster)  # Its item may have gone without a trace.
                if cluster.is_closed:
                    self._best = [errors.Unavailable(WAS_CLOSED) for _ in self.is_read]
                    return self._results(cluster)
                sent_at = loop.time()
                results, is_answered = await self._attempt(cluster, address, deadline)
                failures = [each for each in results if isinstance(each, KVError)]
                if not failures:
                    self._replies = results
                    return results
                if isinstance(failures[0], _TRANSIENT):
                    cluster.monitor.has_failed_call = True
                after_ms = round(1_000 * (loop.time() - began), 1)
                self._tried[address] = Reply(address, str(failures[0]), after_ms)
                should_retry = self._note(results, is_answered=is_answered)
                # Another refusal could take as long again, and make the outcome uncertain.
                is_refused = isinstance(failures[0], errors.Overloaded)
                needed_s = min(loop.time() - sent_at, _AFTER_REFUSAL_S) if is_refused else 0
                if not should_retry or loop.time() + needed_s >= deadline:
                    return self._results(cluster)
                # Waiting does not upgrade a node, and does not free its disk.
                if address not in cluster.versions.refused:
                    may_change |= any(isinstance(each, _TRANSIENT) for each in failures)
            pause_s = cluster.engine.backoff_s(rounds)
            if not may_change or loop.time() + pause_s >= deadline:
                return self._results(cluster)
            if self._has_lost_quorum(loop.time() - began, cluster.bounds):
                return self._results(cluster)
            await cluster.pause(pause_s)
            if not (self._is_answered or cluster.is_closed):
                await cluster.rediscover(deadline - loop.time())

    def conclude(self, cluster: ClusterConnection, results: list[Any]) -> list[Any]:
        """Return what `run` would return if its latest attempt had these results."""
        if not self._is_pop:  # Its claims are confirmed, so a retry would take another item.
            self._replies = None
        self._note(results, is_answered=True)
        return self._results(cluster)

    def is_repeatable(self, results: list[Any]) -> bool:
        """Return whether the commands that have succeeded can safely be run as a new call."""
        pairs = zip(results, self._is_idempotent, strict=True)
        return all(is_safe or isinstance(result, KVError) for result, is_safe in pairs)

    def _has_lost_quorum(self, waited_s: float, bounds: Bounds) -> bool:
        """Return whether reads should stop waiting for their quorum, and if so mark the errors."""
        lost = {
            place: with_reason(QuorumLost(str(result)), result.reason)
            for place, result in enumerate(self._best)
            if isinstance(result, KVError) and is_lasting(result.reason, waited_s, bounds)
        }
        if not lost or not all(self.is_read):
            return False
        self._best = [lost.get(place, result) for place, result in enumerate(self._best)]
        return True

    # ---- one attempt ----

    async def _attempt(
        self, cluster: ClusterConnection, address: str, deadline: float
    ) -> tuple[list[Any], bool]:
        """Return one node's results, and whether they come from the node itself."""
        stream, answer = self._sent or (cluster.commands.streams.stream_to(address), None)
        self._sent, loop = None, asyncio.get_running_loop()
        began = loop.time()
        try:
            if answer is None:
                # A call that cannot be repeated is not entrusted to a node that may have frozen.
                is_unsafe = not self.can_resume and stream.link.may_have_frozen(began)
                if is_unsafe or not stream.is_usable:
                    await stream.require_response(deadline, self._least_s)
                answer = self._send(cluster, stream, deadline)
            if (results := await self._receive(cluster, stream, answer)) is None:
                return await self._attempt(cluster, address, deadline)
            return results, True
        except Unanswered as ended:
            if self.request.HasField("attempt"):
                cluster.commands.abandon(self.request.keyspace, self.written_keys, stream.link.end)
            is_late = ended.status.code is Code.DEADLINE_EXCEEDED
            read_error = errors.Timeout if is_late else errors.Unavailable
            return [(read_error if x else Uncertain)(str(ended)) for x in self.is_read], False
        except StreamEnded as ended:
            return [unsent_error(address, ended) for _ in self.is_read], False
        finally:
            # If the nodes are slow rather than down, the next attempt needs more time.
            self._least_s = min(2 * (loop.time() - began), _ALLOWANCE_MAX_S)
            if self.is_blocking:  # Its wait says nothing about the nodes, or the age of its write.
                self._least_s, self._began_ms = 0, cluster.engine.clock.wall_ms(loop.time())

    def _send(self, cluster: ClusterConnection, stream: CommandStream, deadline: float) -> Answer:
        request, now = self.request, asyncio.get_running_loop().time()
        if self._is_withdrawn and self.is_blocking:
            request.commands[0].arguments[-1] = _NO_WAIT
        cluster.commands.address_request(request)
        request.timeout_ms = max(1, min(int(1_000 * _NODE_SHARE * (deadline - now)), (1 << 32) - 1))
        request.ClearField("attempt")
        if self.written_keys:
            request.after = cluster.engine.clock.tick(now, above=self._after)
            latest = cluster.engine.clock.latest(now)
            self._began, self._position = self._began or latest, self._position or request.after
            if self.can_resume:
                self._describe(request.attempt, min(self._began, latest))
        return stream.attempt(
            request, deadline, key=self._key, may_give_up=self.can_resume,
            least_s=self._least_s, is_blocking=self.is_blocking, is_pop=self._is_pop,
            may_write=bool(self.written_keys) or self.is_blocking,
        )  # fmt: skip

    async def _receive(
        self, cluster: ClusterConnection, stream: CommandStream, answer: Answer
    ) -> list[Any] | None:
        """Return an attempt's results, or None if a push must be sent with a later position."""
        request = self.request
        try:
            response = await (asyncio.shield(answer) if self.can_withdraw else answer)
        except asyncio.CancelledError:
            if self.can_withdraw:
                self._sent = stream, answer
                stream.interrupt(request.id)
            elif not answer.cancelled() and answer.exception() is None:
                self._drop(cluster, answer.result())
            raise
        if self._is_push and not self._attempts and self._takes_position(response):
            return None
        if isinstance(response, KVError):
            return [response for _ in self.is_read]
        if response.HasField("claims"):
            if self._is_withdrawn:
                stream.arrived_pops = max(0, stream.arrived_pops - 1)
                self._drop(cluster, response)
                return [None for _ in self.is_read]
            cluster.commands.confirm(request.keyspace, response.claims, stream)
            self.call_id = b""  # A retry would pop another item.
        self.replaced_digest, self.rest = response.replaced_digest, response.rest
        self._answered_at, self._expires_ms = response.hlc, response.expires_ms
        self.replaced_value = (
            response.replaced_value if response.HasField("replaced_value") else None
        )
        results = [decoded(each) for each in response.replies]
        for place, result in enumerate(results):
            if isinstance(result, Uncertain) and self.is_read[place]:
                results[place] = with_reason(errors.Unavailable(str(result)), result.reason)
        return results

    def _takes_position(self, response: pb.CommandsResponse | KVError) -> bool:
        """Adopt the position with which a node has declined a push, and return whether it has."""
        if isinstance(response, KVError) or response.position in (0, self._position):
            return False
        self._position, self._is_position_final = response.position, True
        return True

    def _describe(self, attempt: pb.Attempt, began: int) -> None:
        """Fill in the attempt that is about to be sent."""
        attempt.SetInParent()
        attempt.number, attempt.failed_at = self._attempts, self._failed_at
        if self.call_id:
            attempt.call_id, attempt.began = self.call_id, began
            attempt.known_digest = self.known_digest
        if self._is_push:
            attempt.position, attempt.is_position_final = self._position, self._is_position_final

    def _drop(self, cluster: ClusterConnection, response: pb.CommandsResponse | KVError) -> None:
        """Give back the items of a response whose caller has been cancelled."""
        if not isinstance(response, KVError) and response.HasField("claims"):
            cluster.commands.give_back(self.request.keyspace, response.claims)

    # ---- the results ----

    def _note(self, results: list[Any], *, is_answered: bool) -> bool:
        """Record the results of an attempt, and return whether another one may follow."""
        has_run = [not isinstance(x, KVError) or x.outcome == "uncertain" for x in results]
        written = [at for at, is_read in enumerate(self.is_read) if has_run[at] and not is_read]
        if written:
            self._attempts += 1
        for place in written:
            self._may_have_applied[place] = True
        is_safe = all(map(self._is_repeatable, written))
        is_useful = any(
            isinstance(each, _TRANSIENT + _LOCAL) and each.reason not in _FINAL for each in results
        )
        should_retry = is_safe and is_useful and self._attempts < ATTEMPTS_MAX
        if is_answered or not self._is_answered or not should_retry:
            self._best = results
        self._is_answered |= is_answered
        return should_retry

    def _results(self, cluster: ClusterConnection) -> list[Any]:
        """Return the final results, whose errors describe all attempts."""
        replies = with_node_ids(cluster, tuple(self._tried.values()))
        results, self.can_withdraw = list(self._best), False  # Nobody withdraws a `resolve`.
        # Among several writes, one that yields could miss what the others write again.
        may_yield = self.can_resume and len(self.written_keys) == 1
        if self._attempts and may_yield and not self._failed_at:
            self._failed_at = cluster.commands.fence(self.request.keyspace, self.written_keys)
            self._began = self._began or self._failed_at
        for place, error in enumerate(results):
            if not isinstance(error, KVError):
                continue
            text = str(error)
            if isinstance(error, _TRANSIENT) and len({each.answer for each in replies}) > 1:
                text = f"the command failed on every node that was tried: {format_replies(replies)}"
            if self._may_have_applied[place]:
                is_safe = is_idempotent(self._commands[place])
                text += "" if is_safe or self.call_id else _ADVICE
                results[place] = Uncertain(errors.MAY_HAVE_APPLIED + text, replies=replies)
                results[place].retry_safe = is_safe
            else:
                outcome: errors.Outcome = None if self.is_read[place] else "not applied"
                results[place] = type(error)(text, outcome=outcome, replies=replies)
            results[place].reason = error.reason
        return results


@dataclass(slots=True)
class GroupedWrite:
    """The progress of a write that has a pipeline for each group of its members."""

    remaining: Iterator[Pipeline]
    current: Pipeline | None = None
    done: int = 0
    total: int = 0
    """The sum of the replies. For a push it is the last one, which is the list's length."""

    def failure(self, error: KVError, *, is_push: bool) -> KVError:
        """Return the error of the whole write, given that of its current group."""
        if not self.done:
            return error
        text = f"only the first {self.done:,} groups of members are confirmed: {error}"
        whole = with_reason(Uncertain(text, replies=error.replies), error.reason)
        whole.retry_safe, whole.__cause__ = error.retry_safe and not is_push, error
        return whole
