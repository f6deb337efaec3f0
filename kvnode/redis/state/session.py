"""The state that Redis commands work with: that of their connection, and that of the node."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count, takewhile
from random import Random
from time import monotonic
from typing import Any, Generic, NamedTuple, Protocol

from kvnode.core.base.leaf_match import LeafMatch
from kvnode.core.base.moment import PRESENT, Moment
from kvnode.core.messages.events import ClientWrite
from kvnode.core.node import Node
from kvnode.core.requests.latches.requester import Hold, Protection
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.rights import User
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Consistency
from kvnode.core.settings import Limits
from kvnode.core.versions.hlc import HybridClock
from kvnode.redis.cluster.broker import Broker, Output
from kvnode.redis.cluster.discovery import Discovery
from kvnode.redis.cluster.keyspaces import KeyspaceChanges
from kvnode.redis.cluster.neighbours import LinkedNeighbours, Neighbours
from kvnode.redis.cluster.relay import Relay
from kvnode.redis.lua.cache import ScriptCache
from kvnode.redis.lua.workers import Workers
from kvnode.redis.monitoring.slow_log import SlowLog
from kvnode.redis.monitoring.spans import BeginTrace
from kvnode.redis.monitoring.stats import CommandStats
from kvnode.redis.procedures.driver import THIS_NODE
from kvnode.redis.procedures.steps import Steps, T
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.protocol.reply_memory import ReplyMemory
from kvnode.redis.state.disk_claims import DiskClaims
from kvnode.redis.state.key_queues import KeyQueues
from kvnode.redis.state.list_memory import ListMemories
from kvnode.redis.state.logins import NOBODY, Login
from kvnode.redis.state.orphans import Orphan, Orphans
from kvnode.redis.state.shared_calls import SharedCalls
from kvnode.redis.state.terms import NO_TERMS, Attempt, Terms
from kvnode.redis.state.waiters import Waiter, Waiters
from kvnode.redis.state.watch import Watch
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.clients.requests import Caller, Write
from kvnode.runtime.clock import now_us
from kvnode.runtime.watchdog import CheckPause, never_paused
from kvproto.policy.counter_writers import CounterWriters

_COUNTERS_MAX = 65_536
_GRACE_US = 100_000
"""How long a latch outlasts its stream. The replica keeps it for longer (kvnode.runtime.peers)."""


@dataclass(slots=True)
class Totals:
    """What a node's Redis front end has counted since it started."""

    connections: int = 0
    rejected_connections: int = 0
    commands: int = 0
    summary_hits: int = 0
    summary_misses: int = 0
    reading_commands: list[int] = field(default_factory=lambda: [0, 0])
    """The commands that have needed a quorum read, and those that have read only this node."""


@dataclass(slots=True)
class Load:
    """A number of running requests, and their total size in bytes."""

    count: int = 0
    size: int = 0


@dataclass(slots=True)
class ClusterClients:
    """When each origin of cluster clients was seen (kvnode.redis.commands.subscriber_counts)."""

    seen_at: dict[bytes, float] = field(default_factory=dict)
    renew_at: float = 0.0


@dataclass(slots=True)
class KeyEstimates(Generic[T]):
    """The results of sampling keyspaces (kvnode.redis.commands.key_estimates)."""

    latest: dict[str, tuple[int, T]] = field(default_factory=dict)
    """By keyspace, the generation that was sampled and the result."""
    is_refreshing: bool = False
    refresh_at: float = 0.0


@dataclass(slots=True, kw_only=True)
class Host:
    """The parts of a node that its Redis commands use, apart from reads and writes."""

    node: Node
    discovery: Discovery
    limits: Limits
    gate: Gate | None
    """Authenticates users. It is None in a cluster without certificates."""
    keyspaces: KeyspaceChanges
    wall_ms: Callable[[], int]
    clock: HybridClock
    """Issues the timestamps of members."""
    validated: Callable[[Write], ClientWrite]
    """As `Executor.validated`."""
    check_pause: CheckPause = never_paused
    why_closed: Callable[[], str]
    """Returns why the node rejects all requests, or "" if it accepts them."""
    spawn: Callable[[Steps[None]], None]
    """Runs a generator in the background, with all permissions."""
    random: Random = field(default_factory=Random)
    on_bug: Callable[[str, Exception], None]
    """Reports an unexpected exception in the command with this name."""
    key_queues: KeyQueues = field(default_factory=KeyQueues)
    """Orders the procedures of the lists and streams whose home this node is."""
    contended_until: dict[tuple[str, bytes], float] = field(default_factory=dict)
    """Until when the watchers of each key take turns (kvnode.redis.isolation.contention)."""
    scripts: ScriptCache = field(default_factory=ScriptCache)
    workers: Workers = field(default_factory=Workers)
    """The processes in which scripts run."""
    lists: ListMemories = field(default_factory=ListMemories)
    """What this node remembers about the lists whose home it is."""
    counter_writers: CounterWriters[None] = field(
        default_factory=lambda: CounterWriters(most=_COUNTERS_MAX)
    )
    """This node's totals of the counters that buffered commands have incremented."""
    commit_numbers: Iterator[int] = field(default_factory=lambda: count(1 + secrets.randbits(62)))
    shared_calls: SharedCalls = field(default_factory=SharedCalls)
    """The calls that concurrent commands can join."""
    orphans: Orphans = field(default_factory=Orphans)
    """The running commands whose clients have given up, and may repeat them."""
    index_checks: dict[tuple[str, bytes], int] = field(default_factory=dict)
    """By keyspace and key, when the index of a large sorted set may be checked again, in ms."""
    large_bytes: int = 0
    """The total size of the large values and replies that commands are reading or building."""
    disk_claims: DiskClaims = field(default_factory=DiskClaims)
    stats: CommandStats
    begin_trace: BeginTrace | None = None
    """Starts the span of a command. It is None unless spans are exported."""
    started_at: float = field(default_factory=monotonic)
    run_id: str = field(default_factory=lambda: secrets.token_hex(20))
    """Identifies this run of the node's process."""
    cluster_clients: ClusterClients = field(default_factory=ClusterClients)
    key_estimates: KeyEstimates[str] = field(default_factory=KeyEstimates)
    """The lines of INFO's keyspace section."""
    slow_log: SlowLog = field(default_factory=SlowLog)
    totals: Totals = field(default_factory=Totals)
    sessions: dict[int, Session] = field(default_factory=dict)
    """The sessions of all open connections, by id."""
    relay: Relay = field(default_factory=Relay)
    """Publishes messages to the whole cluster."""
    neighbours: Neighbours = field(default_factory=LinkedNeighbours)
    """Reaches the other nodes."""
    served_calls: Load = field(default_factory=Load)
    """The procedures that this node is running for other nodes."""
    waiters: Waiters = field(default_factory=Waiters)
    """The commands that are blocked."""

    def why_unable(self) -> str:
        """Return why work that any node can do must go to another one, or "" if it need not."""
        return self.why_closed() or self.node.why_clock_is_off

    @property
    def broker(self) -> Broker:
        """The subscriptions on this node."""
        return self.relay.broker


class Client(Output, Protocol):
    """The connection of a session."""

    is_closing: bool
    has_eof: bool
    """Whether the client has stopped sending. It may or may not still read."""
    reports_replies: bool
    """Whether it calls `Session.on_replied` after each wave of commands."""
    fails_over: bool
    """Whether it repeats a refused command at another node, so that waiting here is pointless."""
    deadline_us: float
    """When it stops waiting for replies, by the monotonic clock. Infinite if that is unknown."""
    address: str
    local_address: str
    opened_at: float
    active_at: float
    """When the connection last received input or ran a command, by the monotonic clock."""

    @property
    def has_gone(self) -> bool:
        """Whether the client has stopped sending, has disconnected or has cancelled its request."""

    @property
    def has_given_up(self) -> bool:
        """Whether it has gone after waiting in vain, unlike a client that only sends and leaves."""

    @property
    def input_bytes(self) -> int:
        """The memory held by input that has not become a command yet."""

    def hold(self, size: int) -> None:
        """Count `size` bytes towards the limits on memory, until the running command ends."""

    def close(self) -> None:
        """Close the connection once the commands that are running have been answered."""

    def hang_up(self) -> None:
        """Close the connection once the running command has ended, without sending its reply."""


class NoConnection:
    """The `Client` of a session that has no connection, such as that of a background job."""

    is_closing = has_eof = has_gone = reports_replies = fails_over = False
    deadline_us = math.inf
    address = local_address = ""
    opened_at = active_at = 0.0
    input_bytes = unsent_bytes = 0

    @property
    def has_given_up(self) -> bool:
        """Whether nobody wants the commands any longer."""
        return self.has_gone

    def hold(self, size: int) -> None:
        """Do nothing, because the limits on connections do not apply."""

    def push(self, data: bytes) -> None:
        """Drop a message, because nobody could read it."""

    def close(self) -> None:
        """Note that no further command should begin."""
        self.is_closing = True

    abort = hang_up = close


class FollowUp(NamedTuple):
    """The arguments of `Session.after_reply`."""

    steps: Steps[None] | None
    if_lost: Steps[None] | None
    awaits_receipt: bool
    """Whether the command is a blocking one, whose client should first show that it has the reply.
    """
    added_ms: int


@dataclass(slots=True)
class Transaction:
    """The commands that a connection has queued since MULTI."""

    keyspace: str
    """The keyspace that will be selected after these commands."""
    commands: list[list[bytes]] = field(default_factory=list)
    size: int = 0
    """The memory that the commands hold, in bytes."""
    keys: set[bytes] = field(default_factory=set)
    may_write: bool = False
    may_read: bool = False
    has_error: bool = False
    """Whether a command was refused, so that EXEC must run none."""


@dataclass(slots=True)
class HeldLatches:
    """The latches of a session's outermost wave (kvnode.redis.values.latching)."""

    holds: list[Hold] = field(default_factory=list)
    names: set[int] = field(default_factory=set)
    is_alone: bool = False
    """Whether the wave has only one command."""
    matches: dict[tuple[str, int], LeafMatch] = field(default_factory=dict)
    """By keyspace and prefix, the keys that may be read here (kvnode.redis.values.matches)."""
    needs_majority: bool = False
    """Whether the latches must be at a majority of all replicas, whatever the keyspace says."""
    lacks_majority: bool = False
    """Whether one of them was granted by fewer replicas than it needs."""
    began_us: int = 0
    """When the wave began, by the monotonic clock."""
    silence_us: int = 0
    """A suspected replica keeps its latches for at least this long."""
    lasts_until_us: dict[Hold, int] = field(default_factory=dict)
    """For each hold that is or was at risk, the time from which others may have its latches."""

    def on_protection(self, hold: Hold) -> None:
        """Note how long a hold lasts. One that was repaired in time has never been lost."""
        now, protection = now_us(), hold.protection
        until_us = self.lasts_until_us.get(hold)
        if hold.lacks_majority or (until_us is not None and until_us <= now):
            return
        if protection is Protection.INTACT:
            self.lasts_until_us.pop(hold, None)
            return
        left_us = {Protection.DOUBTFUL: self.silence_us, Protection.BROKEN: _GRACE_US}
        end_us = now + left_us.get(protection, 0)
        self.lasts_until_us[hold] = min(end_us, until_us or end_us)


@dataclass(slots=True)
class Whole:
    """A command, a transaction or a script that is running (kvnode.redis.values.wholes)."""

    moment: Moment
    must_finish: bool = False
    """Whether it repeats the requests that an overloaded node refuses, as it may have written."""
    is_decided: bool = False
    """For a transaction or a script, whether it can no longer be refused for lack of space."""
    is_refused: bool = False
    """Whether the latest decision has found no space for it."""
    claimed: int = 0
    """Its part of `DiskClaims.running`."""
    buffer: Any = None
    """Its `WriteBuffer` (kvnode.redis.values.buffer), if it may write."""
    expiries: dict[tuple[str, bytes], int] = field(default_factory=dict)
    """By keyspace and key, the earliest expiry that a typed key has had ahead of it."""
    changed: set[tuple[str, bytes]] = field(default_factory=set)
    """The typed keys whose members were written since the first of `expiries` was noted."""

    def begin_again(self, now_ms: int) -> None:
        """Move on to the present, because nothing that was read so far counts."""
        if self.moment.at_ms:
            self.moment = self.moment._replace(at_ms=now_ms)

    def note_expiry(self, keyspace: str, key: bytes, expires_ms: int) -> None:
        """Note the expiry of a typed key that may be written."""
        if 0 < self.moment.at_ms < expires_ms <= self.expiries.get((keyspace, key), expires_ms):
            self.expiries[keyspace, key] = expires_ms


@dataclass(slots=True, kw_only=True, eq=False)
class Session:
    """The state of one Redis connection."""

    id: int
    host: Host
    client: Client
    caller: Caller
    """Connections that share this object also share batches of requests."""
    is_authenticated: bool
    login: Login | None = None
    """Authenticates the connection. It is None in a cluster without certificates."""
    name: str = ""
    library: str = ""
    library_version: str = ""
    last_command: str = ""
    keyspace: str = DEFAULT_KEYSPACE
    protocol: int = 2
    """The RESP version of the replies."""
    terms: Terms = NO_TERMS
    is_abandoned: Callable[[], bool] = lambda: False
    """At a key's home, returns whether the calling node has stopped waiting for the procedure."""
    transaction: Transaction | None = None
    watch: Watch | None = None
    latches: HeldLatches = field(default_factory=HeldLatches)
    """Copies of the session, such as a script's, share this object."""
    whole: Whole | None = None
    """The outermost command that is taking a step, unless that is a single read or write."""
    reply_memory: ReplyMemory | None = None
    """Counts the replies of the innermost wave that is running."""
    is_subscribed: bool = False
    """Whether the connection has any subscription. The broker sets it."""
    uses_lists: bool = True
    """Whether reading a list counts for the order of eviction. Its home cannot decide that."""
    may_block: bool = True
    """Whether commands such as BLPOP wait. They do not inside a transaction or a script."""
    waiter: Waiter | None = None
    """The blocking command that is running, if any."""
    orphan: Orphan | None = None
    """Set once the client of the running command has given up, if another can take it over."""
    blocked_ns: int = 0
    """The total time for which commands have been blocked, which is not part of their latency."""
    follow_ups: list[FollowUp] = field(default_factory=list)
    """The work that begins once the running commands have been answered."""

    def after_reply(self, steps: Steps[None] | None, if_lost: Steps[None] | None = None) -> None:
        """Run steps in the background, with all rights, once the command's reply has been written.

        Inside a transaction or a script, that is the reply of the whole. Without a connection, the
        steps begin at once. A CommandError ends them silently.

        After a blocking command, a Redis connection also waits briefly for its client's next
        command (kvnode.redis.server.receipts).

        Args:
            steps: A generator that has not been started, or None if only a loss needs work.
            if_lost: Runs instead if the reply cannot reach the client.
        """
        self.follow_ups.append(
            FollowUp(steps, if_lost, self.waiter is not None, self.host.wall_ms())
        )
        if not self.client.reports_replies:
            self.on_replied(is_lost=self.client.is_closing)

    def on_replied(self, *, is_lost: bool) -> None:
        """Start the work that `after_reply` has put off."""
        self._start_follow_ups(len(self.follow_ups), is_lost=is_lost)

    def abandon_follow_ups(self, first: int) -> None:
        """Treat the replies of the commands that have added the later follow-ups as lost."""
        earlier, self.follow_ups[:first] = self.follow_ups[:first], []
        self.on_replied(is_lost=True)
        self.follow_ups += earlier

    def start_overdue_follow_ups(self) -> None:
        """Count the early pops of a long script or transaction as delivered.

        Their claims would otherwise fall into doubt, and the items would be served again.
        """
        due_ms = self.host.wall_ms() - self.host.limits.pop_in_doubt_ms // 2
        overdue = takewhile(lambda each: each.added_ms <= due_ms, self.follow_ups)
        self._start_follow_ups(len([*overdue]), is_lost=False)

    def _start_follow_ups(self, count: int, *, is_lost: bool) -> None:
        follow_ups = self.follow_ups[:count]
        del self.follow_ups[:count]
        for steps, if_lost, *_ in follow_ups:
            if (work := if_lost if is_lost and if_lost is not None else steps) is not None:
                self.host.spawn(work)

    def interrupt(self) -> None:
        """Make a waiting command notice that its client has left, or has been unblocked."""
        if self.waiter is not None:
            self.waiter.interrupt()
        holds = self.latches.holds
        if holds and (end_wait := holds[0].on_granted) and self.client.has_given_up:
            end_wait()

    def become(self, caller: Caller) -> None:
        """Run the following commands as another caller."""
        self.caller, self.is_authenticated = caller, caller is not NOBODY

    @property
    def may_share_calls(self) -> bool:
        """Whether another connection's command may make the requests of the running one.

        A pipeline's commands run in lockstep, a script's may be buffered, and spans need requests.
        """
        return self.latches.is_alone and self.may_block and self.host.begin_trace is None

    @property
    def sharing_group(self) -> Hashable:
        """Equal for the sessions whose commands have the same rights, scope and terms."""
        return id(self.caller), self.keyspace, self.terms.kind

    @contextmanager
    def joined_by(self, attempts: Sequence[Attempt | None]) -> Iterator[None]:
        """Run a block for several commands, whose attempts' ends its writes must all respect."""
        if len(attempts) > 1:  # The others may have begun after the leaves were compared.
            self.latches.matches.clear()
        terms = self.terms
        self.terms = terms._replace(companions=(*terms.companions, *filter(None, attempts)))
        try:
            yield
        finally:
            self.terms = terms

    @property
    def moment(self) -> Moment:
        """The moment of the running command."""
        return PRESENT if self.whole is None else self.whole.moment

    def end_watch(self) -> Watch | None:
        """Stop watching keys, and return what was watched."""
        watch, self.watch = self.watch, None
        if watch is not None:
            watch.turns.close()
        return watch

    def now_ms(self) -> int:
        """Return the time by which the running command judges expiries, and computes new ones."""
        return (self.whole is not None and self.whole.moment.at_ms) or self.host.wall_ms()

    def begin_again(self) -> None:
        """Let a command that has waited for its turn, and has used no key yet, see the present."""
        if self.whole is not None:
            self.whole.begin_again(self.host.wall_ms())

    def scope(self) -> Scope:
        """Return the region and the level of the session's reads and writes."""
        caller, node = self.caller, self.host.node
        keyspace = node.topology.keyspace(self.keyspace)
        level = caller.consistency or (keyspace.consistency if keyspace else Consistency.GLOBAL)
        region = caller.region or node_scope(node.topology, node.number).region
        return Scope(region, Consistency(level))

    def user(self) -> User:
        """Return the connection's user, with its current rights.

        Raises:
            CommandError: The user no longer exists.
        """
        if (user := self.caller.principal.find()) is None:
            raise CommandError("the user was removed after this connection was opened", "NOAUTH")
        return user


def node_session(host: Host, keyspace: str) -> Session:
    """Return a session with all rights, for the node's own work in a keyspace."""
    return Session(
        id=0, host=host, client=NoConnection(), caller=THIS_NODE, is_authenticated=True,
        keyspace=keyspace,
    )  # fmt: skip
