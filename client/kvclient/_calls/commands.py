"""Runs a pipeline of data commands at a replica of its first key, with failover between nodes.

Invariants:
- A pipeline is sent again only if it has had no effect, or if applying it twice is harmless.
  Pushes, pops, increments and the commands that this module does not know are never applied twice.
- Once a write may have been applied, it never fails with an error whose outcome is `not applied`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from random import uniform
from typing import TYPE_CHECKING, Any, TypeAlias

from kvclient import errors
from kvclient._calls.validation import require_several
from kvclient._routing.operation import ConnectionState
from kvclient._routing.outages import QuorumLost, is_lasting
from kvclient._routing.retry import WAS_CLOSED
from kvclient._transport.call_methods import COMMAND_ERRORS
from kvclient._transport.topology_change import format_replies, with_node_ids
from kvclient.bounds import Bounds
from kvclient.errors import InvalidRequest, KVError, Reply, Uncertain, with_reason
from kvproto import kv_pb2 as pb
from kvproto.formats.commands import COMMANDS_MAX
from kvproto.formats.reasons import Reason
from kvproto.formats.released_texts import Carrier, decode_reason
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.status import Code, StreamEnded, Unanswered, is_denial, login_failure

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

Argument: TypeAlias = bytes | bytearray | memoryview | str | int | float
"""An argument of a command. Text is sent as UTF-8, and a number in decimal."""

_NO_COMMANDS = (
    "the node's version of kvnode does not support data types: upgrade all nodes of the cluster to "
    "0.3.0 or later"
)
_READS = frozenset(
    b"""DBSIZE EXISTS EXPIRETIME GET GETRANGE HEXISTS HGET HGETALL HKEYS HLEN HMGET HRANDFIELD HSCAN
    HSTRLEN HVALS KEYS LINDEX LLEN LPOS LRANGE MGET PEXPIRETIME PFCOUNT PTTL RANDOMKEY SCAN SCARD
    SDIFF SINTER SINTERCARD SISMEMBER SMEMBERS SMISMEMBER SRANDMEMBER SSCAN STRLEN SUNION TTL TYPE
    XLEN XRANGE XREAD XREVRANGE ZCARD ZCOUNT ZDIFF ZINTER ZINTERCARD ZLEXCOUNT ZMSCORE ZRANDMEMBER
    ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN
    ZSCORE ZUNION""".split()
)
_IDEMPOTENT = frozenset(
    b"""DEL HDEL HMSET HSET MSET PERSIST PFADD PFMERGE PSETEX SADD SETEX SREM UNLINK ZREM
    ZREMRANGEBYLEX ZREMRANGEBYSCORE""".split()
)
_IDEMPOTENT_WITHOUT_OPTIONS = frozenset(b"EXPIRE EXPIREAT PEXPIRE PEXPIREAT SET".split())
_ZADD_OPTIONS = frozenset(b"CH GT INCR LT NX XX".split())

_TRANSIENT = (errors.Unavailable, errors.Timeout, errors.Overloaded, Uncertain)
"""The errors that may not occur a moment later."""
_LOCAL = (errors.StorageFull, errors.CorruptData)
"""The errors that another node may not have, but that waiting does not remove."""
_PAUSES_S = 0.02, 0.5
"""The first and the longest pause, in seconds, after all nodes have been tried."""
_NODE_SHARE = 0.9
"""The share of the time left in which the node may begin commands, so that it can still reply."""
_FIELDS_BYTES = 128
"""The space in a request for the fields that are set for each attempt."""


def request_of(keyspace: str, commands: Iterable[Iterable[Argument]]) -> pb.CommandsRequest:
    """Validate commands and return their request, or raise TypeError or InvalidRequest."""
    require_several(commands, "commands must be an iterable of commands")
    request = pb.CommandsRequest(keyspace=keyspace)
    for command in commands:
        require_several(command, "a command must be a sequence of arguments")
        if len(request.commands) == COMMANDS_MAX:
            raise InvalidRequest(f"a call must have at most {COMMANDS_MAX:,} commands")
        if not request.commands.add(arguments=map(argument_bytes, command)).arguments:
            raise InvalidRequest("a command must have a name")
    if (size := request.ByteSize()) > (most := MESSAGE_BYTES_MAX - _FIELDS_BYTES):
        raise InvalidRequest(f"the commands of a call must be at most {most:,} bytes, got {size:,}")
    return request


def argument_bytes(argument: Argument) -> bytes:
    """Return an argument as it is sent, or raise TypeError or InvalidRequest."""
    if isinstance(argument, (bytes, bytearray, memoryview)):
        return bytes(argument)
    if isinstance(argument, str):
        try:
            return argument.encode()
        except UnicodeEncodeError as exc:
            raise InvalidRequest("an argument must be valid Unicode, or bytes") from exc
    if isinstance(argument, bool) or not isinstance(argument, (int, float)):
        kind = type(argument).__name__
        raise TypeError(f"an argument must be bytes, str, int or float, got {kind}")
    return b"%d" % argument if isinstance(argument, int) else repr(float(argument)).encode()


def is_idempotent(arguments: Sequence[bytes]) -> bool:
    """Return whether applying a write twice leaves the same data as applying it once."""
    name = arguments[0].upper()
    if name == b"ZADD":
        return len(arguments) > 2 and arguments[2].upper() not in _ZADD_OPTIONS
    return name in _IDEMPOTENT or (name in _IDEMPOTENT_WITHOUT_OPTIONS and len(arguments) == 3)


class Pipeline:
    """The attempts to run one request.

    Args:
        request: The commands.
        repeat_writes: Whether idempotent writes are sent again if their outcome is unknown.
    """

    def __init__(self, request: pb.CommandsRequest, *, repeat_writes: bool) -> None:
        self.request = request
        commands = [each.arguments for each in request.commands]
        self.is_read = [each[0].upper() in _READS for each in commands]
        self._is_repeatable = [
            is_read or (repeat_writes and is_idempotent(each))
            for each, is_read in zip(commands, self.is_read, strict=True)
        ]
        self._may_have_applied = [False] * len(commands)
        self._key = commands[0][1] if commands and len(commands[0]) > 1 else b""
        self._tried: dict[str, Reply] = {}
        self._best: list[Any] = []
        """The results of the latest attempt that a node has answered, or else of the latest one."""
        self._is_answered = False
        self._has_met_old_node = False
        """Whether a node was too old for commands, which explains a failure better than others."""

    async def run(self, cluster: ClusterConnection, timeout_s: float) -> list[Any]:
        """Return the reply or the KVError of each command."""
        loop = asyncio.get_running_loop()
        began, pause_s = loop.time(), _PAUSES_S[0]
        deadline = began + timeout_s
        while True:
            may_change = False
            for address in self._addresses(cluster):
                if cluster.is_closed:
                    self._best = [errors.Unavailable(WAS_CLOSED) for _ in self.is_read]
                    return self._results(cluster)
                results, is_answered = await self._attempt(cluster, address, deadline)
                failures = [each for each in results if isinstance(each, KVError)]
                if not failures:
                    return results
                if isinstance(failures[0], _TRANSIENT):
                    cluster.monitor.has_failed_call = True
                after_ms = round(1_000 * (loop.time() - began), 1)
                self._tried[address] = Reply(address, str(failures[0]), after_ms)
                self._has_met_old_node |= failures[0].reason is Reason.UNSUPPORTED_COMMANDS
                should_retry = self._note(results, is_answered=is_answered)
                if not should_retry or loop.time() >= deadline:
                    return self._results(cluster)
                # Waiting does not upgrade a node, and does not free its disk.
                may_change |= any(
                    isinstance(each, _TRANSIENT) and each.reason is not Reason.UNSUPPORTED_COMMANDS
                    for each in failures
                )
            if not may_change or loop.time() + pause_s >= deadline:
                return self._results(cluster)
            if self._has_lost_quorum(loop.time() - began, cluster.bounds):
                return self._results(cluster)
            await cluster.pause(uniform(pause_s / 2, pause_s))
            pause_s = min(2 * pause_s, _PAUSES_S[1])
            if not (self._is_answered or cluster.is_closed):
                await cluster.rediscover(deadline - loop.time())

    def conclude(self, cluster: ClusterConnection, results: list[Any]) -> list[Any]:
        """Return what `run` would return if its only attempt had these results."""
        self._note(results, is_answered=True)
        return self._results(cluster)

    def is_repeatable(self, results: list[Any]) -> bool:
        """Return whether the commands that have succeeded can safely be run again."""
        pairs = zip(results, self._is_repeatable, strict=True)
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

    def _addresses(self, cluster: ClusterConnection) -> list[str]:
        """Return the nodes in the key's order of preference, but those that are failing last."""
        router = cluster.engine.router
        keyspace = self.request.keyspace
        nodes = router.coordinators(router.partition(keyspace, self._key), keyspace)
        good: list[str] = []
        bad: list[str] = []
        for node in nodes:
            is_bad = node.state >= ConnectionState.DRAINING or node in router.slow
            (bad if is_bad or cluster.commands.is_failing(node.address) else good).append(
                node.address
            )
        return good + bad

    async def _attempt(
        self, cluster: ClusterConnection, address: str, deadline: float
    ) -> tuple[list[Any], bool]:
        """Return one node's results, and whether they come from the node itself."""
        request, left_s = self.request, deadline - asyncio.get_running_loop().time()
        router = cluster.engine.router
        request.consistency = router.consistency
        request.epoch = router.keyspace_epoch(request.keyspace)
        request.region = router.region if router.is_multi_region else ""
        request.timeout_ms = max(1, min(int(1_000 * _NODE_SHARE * left_s), (1 << 32) - 1))
        try:
            response = await cluster.commands.stream_to(address).call(request, deadline)
        except Unanswered as ended:
            is_late = ended.status.code is Code.DEADLINE_EXCEEDED
            read_error = errors.Timeout if is_late else errors.Unavailable
            return [(read_error if x else Uncertain)(str(ended)) for x in self.is_read], False
        except StreamEnded as ended:
            return [_unsent_error(address, ended) for _ in self.is_read], False
        if isinstance(response, KVError):
            return [response for _ in self.is_read], True
        results = [_decoded(each) for each in response.replies]
        for place, result in enumerate(results):
            if isinstance(result, Uncertain) and self.is_read[place]:
                results[place] = with_reason(errors.Unavailable(str(result)), result.reason)
        return results, True

    def _note(self, results: list[Any], *, is_answered: bool) -> bool:
        """Record the results of an attempt, and return whether another one may follow."""
        is_safe, is_useful = True, False
        for place, result in enumerate(results):
            has_run = not isinstance(result, KVError) or result.outcome == "uncertain"
            self._may_have_applied[place] |= has_run and not self.is_read[place]
            is_safe &= self._is_repeatable[place] or not has_run
            is_useful |= isinstance(result, _TRANSIENT + _LOCAL)
        should_retry = is_safe and is_useful
        if is_answered or not self._is_answered or not should_retry:
            self._best = results
        self._is_answered |= is_answered
        return should_retry

    def _results(self, cluster: ClusterConnection) -> list[Any]:
        """Return the final results, whose errors describe all attempts."""
        replies = with_node_ids(cluster, tuple(self._tried.values()))
        results = list(self._best)
        for place, error in enumerate(results):
            if not isinstance(error, KVError):
                continue
            text = str(error)
            if isinstance(error, _TRANSIENT) and len({each.answer for each in replies}) > 1:
                text = f"the command failed on every node that was tried: {format_replies(replies)}"
            if self._may_have_applied[place]:
                results[place] = Uncertain(errors.MAY_HAVE_APPLIED + text, replies=replies)
                results[place].retry_safe = is_idempotent(self.request.commands[place].arguments)
            else:
                outcome: errors.Outcome = None if self.is_read[place] else "not applied"
                results[place] = type(error)(text, outcome=outcome, replies=replies)
            is_unsupported = self._has_met_old_node and isinstance(error, _TRANSIENT)
            results[place].reason = Reason.UNSUPPORTED_COMMANDS if is_unsupported else error.reason
        return results


def _unsent_error(address: str, ended: StreamEnded) -> KVError:
    if ended.status.code is Code.UNIMPLEMENTED:
        return with_reason(errors.Unavailable(_NO_COMMANDS), Reason.UNSUPPORTED_COMMANDS)
    if ended.status.code is Code.UNAUTHENTICATED:
        return errors.Unauthenticated(login_failure(address, ended.status))
    return (errors.PermissionDenied if is_denial(ended.status) else errors.Unavailable)(str(ended))


def _decoded(reply: pb.CommandReply) -> Any:
    kind = reply.WhichOneof("kind")
    if kind == "array":
        return [_decoded(each) for each in reply.array.items]
    if kind == "map":
        items = [_decoded(each) for each in reply.map.items]
        names = (tuple(each) if isinstance(each, list) else each for each in items[::2])
        return dict(zip(names, items[1::2], strict=True))
    if kind == "error":
        reason = decode_reason(Carrier.COMMAND, reply.error.message, reply.error.reason)
        return with_reason(_error_of(reply.error), reason)
    return None if kind in (None, "nil") else getattr(reply, str(kind))


def _error_of(error: pb.CommandError) -> KVError:
    if error.code == "WRONGTYPE":
        return errors.WrongType("wrong type: the key holds a value of another type")
    if error.code == "UNCERTAIN":
        return Uncertain(error.message)
    has_own_code = error.cause == pb.INVALID_REQUEST and error.code != "ERR"
    text = f"{error.code} {error.message}" if has_own_code else error.message
    return COMMAND_ERRORS.get(error.cause, Uncertain)(text)


def seconds_of_pttl(reply: int) -> float | None:
    """Return the seconds in a reply of PTTL: `math.inf` for no expiry, and None for no key."""
    return {-2: None, -1: math.inf}.get(reply, reply / 1_000)
