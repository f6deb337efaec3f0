"""Runs a procedure at a key's *home*, which is its first healthy replica.

With several regions, the replicas in the keyspace's home region come first. A procedure for a
caller in another region reads and writes in both, because the caller's other commands use its own.

A home keeps what makes a queue fast, such as its length and where its first item is. That memory
only saves time, so two homes at once are safe.

Invariants:
- A node that receives a call runs it or declines it, and never passes it on.
- A procedure runs at most once for a call, unless it is declared safe to repeat.
- A call that may have had an effect ends with its result or with UNCERTAIN.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, overload

from google.protobuf.message import DecodeError

from kvnode.core.base.moment import PRESENT, Moment
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages.events import ErrorCode
from kvnode.core.requests.node_order import best_first
from kvnode.core.ring.quorums import on_behalf_of, region_quorums
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Topology
from kvnode.redis.procedures.steps import Steps, as_node
from kvnode.redis.protocol.replies import CommandError, Reply, WrongType
from kvnode.redis.state.session import Host, Session, node_session
from kvnode.redis.state.terms import NO_TERMS, Allowance, Attempt, Terms
from kvnode.redis.values.attempts import under_terms
from kvnode.redis.values.buffer import buffer_of, store_now, unbuffered
from kvnode.redis.values.matches import matched_leaf, with_callers_match
from kvnode.redis.values.wholes import as_whole
from kvnode.runtime.peers.calls import CALL_BYTES_MAX, OVERDUE, IsAbandoned, Respond
from kvproto.formats.reasons import decode_reason
from kvproto.formats.token import token
from kvproto.peer_pb2 import HomeRequest, HomeResponse, HomeValue

CALL_TIMEOUT_S = 30.0
"""How long a caller waits for a home that stays connected, before it tries the next one."""
_ONLY_CALL_TIMEOUT_S = 300.0
"""The same for a procedure that cannot be repeated, such as the trimming of a long list.

The procedure is not interrupted, so a caller that gave up would only lose the result.
"""
SERVED_CALLS_MAX = 4_096
"""The most calls of other nodes that one node runs at a time."""

Procedure = Callable[[Session, bytes, list[bytes]], Steps[Reply]]
"""Gets a session of the home node that has all rights, the key, and further arguments.

Its reply consists of bytes, integers, None and lists of these. It may raise CommandError.
"""
ProcedureT = TypeVar("ProcedureT", bound=Procedure)


class StillCounting(CommandError):
    """A procedure needs the length of a list, and has changed nothing."""

    TEXT: Final = "a node is counting the list's items, as after a failure or a restart: try again"

    def __init__(self) -> None:
        super().__init__(self.TEXT, "TRYAGAIN")


class Registered(NamedTuple):
    """A procedure, with the options of `home_procedure`."""

    run: Procedure
    reads: bool
    repeatable: bool


PROCEDURES: Final[dict[str, Registered]] = {}


@overload
def home_procedure(procedure: ProcedureT, /) -> ProcedureT: ...
@overload
def home_procedure(
    *, reads: bool = False, repeatable: bool = False
) -> Callable[[ProcedureT], ProcedureT]: ...
def home_procedure(
    procedure: Procedure | None = None, /, *, reads: bool = False, repeatable: bool = False
) -> Any:
    """Register a function for `call_home`. Nodes know it by its name, which must not change.

    Args:
        procedure: The function, if the decorator is used without options.
        reads: Whether it changes nothing that a client can see. It is then also repeatable.
        repeatable: Whether it may run again at the next home if the first does not respond. The
            first run may have had any part of its effect, and may even still be running.
    """
    if procedure is None:
        return partial(home_procedure, reads=reads, repeatable=repeatable)
    assert procedure.__name__ not in PROCEDURES, f"{procedure.__name__} is defined twice"
    PROCEDURES[procedure.__name__] = Registered(procedure, reads, reads or repeatable)
    return procedure


def replicas_of(topology: Topology, keyspace: str, key: bytes) -> tuple[int, ...]:
    """Return a key's replicas, in the order in which they become its home.

    Raises:
        CommandError: The keyspace does not exist.
    """
    if (settings := topology.keyspace(keyspace)) is None:
        raise CommandError(f"there is no keyspace {keyspace!r}", cause=ErrorCode.UNKNOWN_KEYSPACE)
    partition = partition_of_key(encode_key(keyspace, key), topology.partition_bits)
    replicas = topology.current_replicas(partition, settings.n)
    if not topology.is_multi_region:
        return replicas
    home = topology.home_of(settings)
    return tuple(sorted(replicas, key=lambda node: topology.region_of[node] != home))


def may_repeat(procedure: Registered) -> bool:
    """Return whether a call goes on to the next home after one has left it unanswered."""
    return procedure.repeatable


# ---- on the caller's node ------------------------------------------------------------------


def call_home(
    session: Session, key: bytes, procedure: Procedure, arguments: list[bytes]
) -> Steps[Reply]:
    """Run a procedure at a key's home. The caller has checked its user's rights.

    The home cannot see the caller's buffer, so that is stored first if it matters.

    Raises:
        CommandError: The procedure raised it, or no home has answered.
    """
    buffer = buffer_of(session)
    if buffer is not None and not PROCEDURES[procedure.__name__].reads:
        return (yield from unbuffered(session, _call_home(session, key, procedure, arguments)))
    if buffer is not None and buffer.has_changed(session.keyspace, key):
        yield from store_now(session)
    return (yield from _call_home(session, key, procedure, arguments))


def _call_home(
    session: Session, key: bytes, procedure: Procedure, arguments: list[bytes]
) -> Steps[Reply]:
    host = session.host
    homes = _healthy_first(host, replicas_of(host.node.topology, session.keyspace, key))
    generation = _generation(host, session.keyspace)
    if len(homes) > 1 and (yield from _fails_to_respond(host, homes[0])):
        try:
            return (yield from _call(session, key, procedure, arguments, homes[1:], generation))
        except CommandError as error:
            # These errors mean that the procedure had no effect, and the first home may be back.
            if error.code not in ("TRYAGAIN", "NOREPLICAS"):
                raise
    return (yield from _call(session, key, procedure, arguments, homes, generation))


def _fails_to_respond(host: Host, node: int) -> Steps[bool]:
    """Ping a peer that has not just responded, and return whether it is suspected meanwhile.

    A call cannot be taken back. If its home is frozen, it keeps the key's latch until the link is
    closed, and may end as UNCERTAIN. A ping can be abandoned, but costs too much across regions.
    """
    own = host.node.number
    if node == own or host.neighbours.has_just_responded(node):
        return False
    if host.node.topology.is_remote(own, node) or not host.node.coordinator.is_healthy(node):
        return False
    request = _request("", 0, b"", ping, [])
    return not (yield from host.neighbours.call(node, request, CALL_TIMEOUT_S, is_optional=True))


def _call(
    session: Session, key: bytes, procedure: Procedure, arguments: list[bytes], homes: list[int],
    generation: int,
) -> Steps[Reply]:  # fmt: skip
    """Run a procedure at the first of `homes` that accepts it."""
    host, registered = session.host, PROCEDURES[procedure.__name__]
    region = session.scope().regions[0] if host.node.topology.is_multi_region else ""
    whole = session.whole
    must_finish = whole is not None and whole.must_finish
    silent = ""  # The first home that may have run the procedure without responding.
    error = CommandError("no replica of the key is reachable", "NOREPLICAS")
    try:
        for node in homes:
            if node == host.node.number:
                if host.why_unable():
                    continue
                _require_generation(host, session.keyspace, generation)
                home, moment = _home_session(host, session.keyspace, region), session.moment
                home.terms = session.terms
                return (yield from _run(home, registered, key, arguments, moment, must_finish))
            request = _request(
                session.keyspace, generation, key, procedure, arguments, region, session.moment,
                must_finish, session.terms, (host.node.number, matched_leaf(session, key)),
            )  # fmt: skip
            timeout_s = CALL_TIMEOUT_S if registered.repeatable else _ONLY_CALL_TIMEOUT_S
            data = yield from host.neighbours.call(node, request, timeout_s)
            if not registered.reads:  # Its writes may not have reached this node yet.
                session.latches.matches.clear()
                host.node.latches.own_copy.invalidate(token(session.keyspace, key))
            if data is None:
                continue
            response = _parse_response(data)
            if response.HasField("value"):
                if whole is not None and not registered.reads:
                    whole.must_finish = True
                return _decode(response.value)
            if response.declined:
                error = _error_in(response)
            elif response.code:
                raise _error_in(response)
            else:
                silent = silent or _name_of(host, node)
                if not may_repeat(registered):
                    break
    except CommandError:
        if not silent or registered.reads:  # Otherwise the earlier run may have had an effect.
            raise
    if not silent:
        raise error
    text = f"{silent}, which serves this key, did not respond"
    if registered.reads:
        raise CommandError(text, "TRYAGAIN", ErrorCode.TIMEOUT)
    raise CommandError(text, "UNCERTAIN")


def call_replica(
    session: Session, node: int, key: bytes, procedure: Procedure, arguments: list[bytes],
    timeout_s: float,
) -> Steps[Reply]:  # fmt: skip
    """Run a procedure that only reads at one replica. Return None if a peer gives no result."""
    host, keyspace = session.host, session.keyspace
    if node == host.node.number:
        registered = PROCEDURES[procedure.__name__]
        return (yield from _run(node_session(host, keyspace), registered, key, arguments))
    request = _request(keyspace, _generation(host, keyspace), key, procedure, arguments)
    return _value_in((yield from host.neighbours.call(node, request, timeout_s)))


def call_peer(
    host: Host, node: int, procedure: Procedure, arguments: list[bytes], timeout_s: float
) -> Steps[Reply]:
    """Run a procedure that concerns no key at a peer.

    Return None if the peer gives no result, or is suspected before it does.
    """
    if not host.node.coordinator.is_healthy(node):
        return None
    request = _request("", 0, b"", procedure, arguments)
    return _value_in((yield from host.neighbours.call(node, request, timeout_s, is_optional=True)))


def _value_in(data: bytes | None) -> Reply:
    response = _parse_response(data or b"")
    return _decode(response.value) if response.HasField("value") else None


def _healthy_first(host: Host, replicas: tuple[int, ...]) -> list[int]:
    """Return the healthy replicas. Suspicion is often brief, so suspects are the last resort."""
    coordinator, topology = host.node.coordinator, host.node.topology
    healthy = [*filter(coordinator.can_coordinate, replicas)]
    if not healthy:
        return [node for node in replicas if node in coordinator.reachable]
    failing = []
    if len(healthy) < len(replicas):
        # A home needs its own region's majority, so the rest of a failing region comes last.
        regions = region_quorums(topology, replicas).values()
        failing = [x for each in regions if each.count(healthy) < each.needed for x in each.nodes]
    # A node without disk space closes its connections at the first write that it cannot refuse.
    scarce = [*filter(host.node.replica.space.is_scarce, healthy)]
    return best_first(
        topology,
        healthy,
        in_failing_region=failing,
        short_of_space=scarce,
        slow=coordinator.slow_peers,
    )


def _name_of(host: Host, node: int) -> str:
    member = host.node.topology.by_number(node)
    return "a former member" if member is None else member.id


def _request(
    keyspace: str, generation: int, key: bytes, procedure: Procedure, arguments: list[bytes],
    region: str = "", moment: Moment = PRESENT, must_finish: bool = False,
    terms: Terms = NO_TERMS, match: tuple[int, int] = (0, 0),
) -> bytes:  # fmt: skip
    request = HomeRequest(
        procedure=procedure.__name__, keyspace=keyspace, generation=generation, key=key,
        arguments=arguments, region=region, at_ms=moment.at_ms, admitted=moment.is_admitted,
        must_finish=must_finish, until=terms.until, r=terms.r, ttl_ms=terms.ttl_ms,
        expires_ms=terms.expires_ms, accepts_loss=moment.accepts_loss, caller=match[0],
        leaf=match[1], keep_ttl=terms.keep_ttl,
    ).SerializeToString()  # fmt: skip
    if len(request) > CALL_BYTES_MAX:
        raise CommandError(f"the arguments must be at most {CALL_BYTES_MAX:,} bytes in total")
    return request


def _parse_response(data: bytes) -> HomeResponse:
    """Return a response. One that is missing or malformed has neither a value nor an error."""
    try:
        return HomeResponse.FromString(data)
    except DecodeError:
        return HomeResponse()


def _error_in(response: HomeResponse) -> CommandError:
    if response.code == "WRONGTYPE":
        return WrongType()
    if response.message == StillCounting.TEXT:
        return StillCounting()
    cause = next((each for each in ErrorCode if each == response.cause), None)
    reason = decode_reason(response.reason)
    return CommandError(response.message, response.code, cause, reason)


# ---- at the home ---------------------------------------------------------------------------


@home_procedure(reads=True)
def ping(session: Session, _: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Do nothing. The response shows that this node is running."""
    yield from ()
    return None


def serve(host: Host, data: bytes, respond: Respond, is_abandoned: IsAbandoned) -> None:
    """Run another node's call in the background, and pass the encoded response to `respond`."""
    try:
        if data == OVERDUE:
            raise CommandError(f"{_name_of(host, host.node.number)} was suspended", "TRYAGAIN")
        request = HomeRequest.FromString(data)
        _require_willing(host, request, len(data))
    except DecodeError:
        respond(_error_response(CommandError("malformed call from another node"), declined=True))
    except CommandError as error:
        respond(_error_response(error, declined=True))
    else:
        host.spawn(_serve(host, request, len(data), respond, is_abandoned))


def _require_willing(host: Host, request: HomeRequest, size: int) -> None:
    """Raise CommandError if the caller should use another replica."""
    name, load = _name_of(host, host.node.number), host.served_calls
    if why := host.why_unable() if request.keyspace else host.why_closed():
        raise CommandError(f"{name}: {why}", "NOREPLICAS")
    if request.procedure not in PROCEDURES:
        raise CommandError(f"{name} runs a version without this command: upgrade it", "NOREPLICAS")
    if request.keyspace:  # A request of `call_peer` has none.
        _require_generation(host, request.keyspace, request.generation)
        if host.node.number not in replicas_of(host.node.topology, request.keyspace, request.key):
            raise CommandError(f"{name} is no longer a replica of the key", "TRYAGAIN")
    is_full = load.count >= SERVED_CALLS_MAX or load.size + size > host.limits.clients_bytes
    if load.count and is_full:
        raise CommandError(f"{name} is overloaded with commands of other nodes", "TRYAGAIN")


def _serve(
    host: Host, request: HomeRequest, size: int, respond: Respond, is_abandoned: IsAbandoned
) -> Steps[None]:
    registered, load = PROCEDURES[request.procedure], host.served_calls
    session = _home_session(host, request.keyspace, request.region)
    session.client.reports_replies, session.is_abandoned = True, is_abandoned
    attempt = Attempt(Allowance(request.until)) if request.until else None
    session.terms = Terms(attempt, request.r, request.ttl_ms, request.expires_ms, request.keep_ttl)
    load.count += 1
    load.size += size
    try:
        arguments, response = list(request.arguments), HomeResponse()
        key, moment = request.key, Moment(request.at_ms, request.admitted, request.accepts_loss)
        steps = _run(session, registered, key, arguments, moment, request.must_finish)
        steps = with_callers_match(session, key, request.caller, request.leaf, steps)
        _encode((yield from under_terms(session, steps)), response.value)
        data = response.SerializeToString()
    except CommandError as error:
        # If this node can no longer serve, the next home can finish what is safe to repeat.
        is_interrupted = host.why_unable() and may_repeat(registered)
        # The command had no effect, and the next home may reach the replicas that this one cannot.
        is_cut_off = error.code == "NOREPLICAS"
        data = b"" if is_interrupted else _error_response(error, declined=is_cut_off)
    except Exception as bug:  # noqa: BLE001 (passed on: it is logged as an alarm)
        host.on_bug(request.procedure, bug)
        text = f"internal error in {_name_of(host, host.node.number)}; see its log"
        data = _error_response(CommandError(text, "UNCERTAIN", ErrorCode.INTERNAL))
    finally:
        load.count -= 1
        load.size -= size
    session.on_replied(is_lost=not respond(data))


def _home_session(host: Host, keyspace: str, region: str) -> Session:
    """Return the session for a procedure whose caller is in a region."""
    session = node_session(host, keyspace)
    if region and region != (own := node_scope(host.node.topology, host.node.number).region):
        session.become(session.caller._replace(region=on_behalf_of(region, own)))
    return session


def _run(
    session: Session, procedure: Registered, key: bytes, arguments: list[bytes],
    moment: Moment = PRESENT, must_finish: bool = False,
) -> Steps[Reply]:  # fmt: skip
    steps = procedure.run(session, key, arguments)
    if moment != PRESENT:
        steps = as_whole(session, moment, steps, must_finish=must_finish)
    return as_node(steps, session.caller.region)


def _generation(host: Host, keyspace: str) -> int:
    """Return a keyspace's generation, or -1 if there is no such keyspace."""
    settings = host.node.topology.keyspace(keyspace)
    return -1 if settings is None else settings.generation


def _require_generation(host: Host, keyspace: str, generation: int) -> None:
    if _generation(host, keyspace) != generation:
        text = f"keyspace {keyspace!r} was flushed or dropped since the command began"
        raise CommandError(text, "TRYAGAIN")


def _error_response(error: CommandError, *, declined: bool = False) -> bytes:
    return HomeResponse(
        code=error.code,
        message=str(error).removeprefix(f"{error.code} "),
        reason=error.reason.value,
        cause=error.cause or 0,
        declined=declined,
    ).SerializeToString()


def _encode(reply: Any, value: HomeValue) -> None:
    if reply is None:
        value.null = True
    elif isinstance(reply, bytes):
        value.data = reply
    elif isinstance(reply, int):
        value.number = b"%d" % reply
    elif not isinstance(reply, list | tuple):
        raise TypeError(f"a procedure cannot return a {type(reply).__name__}")
    elif reply and all(type(each) is bytes for each in reply):
        value.strings.extend(reply)
    else:
        value.SetInParent()
        for each in reply:
            _encode(each, value.values.add())


def _decode(value: HomeValue) -> Reply:
    match value.WhichOneof("scalar"):
        case "null":
            return None
        case "data":
            return value.data
        case "number":
            return int(value.number)
        case _:
            return list(value.strings) or [_decode(each) for each in value.values]
