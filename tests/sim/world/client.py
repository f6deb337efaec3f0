"""A simulated client: the real client's engine, session and codec, run in virtual time.

Routing, retries, new timestamps and session tracking are all kvclient's own code. Discovery is not
simulated, and connections are in tests/sim/world/client_stream.py.

Invariants:
- Every operation completes exactly once, by its deadline.
- No read is older than what its session has seen, unless the session's size limits made it forget
  (tests/sim/world/calls.py).
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from functools import partial
from typing import Any

from kvclient._base.key_names import Name
from kvclient._routing import kinds
from kvclient._routing.engine import Engine
from kvclient._routing.increments import Increment
from kvclient._routing.operation import (
    GET_EXPLAIN,
    PUT_EXPLICIT,
    ConnectionState,
    NodeConnection,
    Operation,
)
from kvclient._routing.router import Topology
from kvclient._sessions.session import Session, _Entry
from kvclient._transport.topology_codec import topology_of
from kvclient.bounds import BOUNDS, Bounds
from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.hints import split_hint_key
from kvnode.core.versions.context import sign_context
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, covers_all, join
from kvnode.runtime.topology_codec import encode_topology
from kvproto import kv_pb2
from tests.sim.checks.checker import Read, Write
from tests.sim.checks.history import Level
from tests.sim.world.calls import Adding, Getting, Putting
from tests.sim.world.client_stream import Stream
from tests.sim.world.cluster import CLUSTER_KEY, Cluster
from tests.sim.world.host import Host
from tests.sim.world.keys import name_of, storage_key
from tests.support.headers import hlc_of_ms

DEADLINE_US = 5_000_000
_DELAY_US = (100, 1_000)
_SECOND_US = 1_000_000


class Client:
    """A simulated client with one session."""

    def __init__(
        self,
        cluster: Cluster,
        number: int,
        *,
        lag_ms: int = 0,
        region: str = "",
        restamps: bool = True,
        restamps_retries: bool = False,
        bounds: Bounds = BOUNDS,
    ) -> None:
        self.cluster = cluster
        self.bounds = bounds
        self.number = number
        self.region = region or next((each.name for each in cluster.topology.regions), "")
        self._moved_us = -1
        self.restamps = restamps
        self.restamps_retries = restamps_retries
        """Whether retried puts also get a new timestamp. That is incorrect, as a test
        demonstrates.
        """
        self.prefers: NodeNumber | None = None
        """A node to send requests to, overriding the normal routing."""
        self.deaf_to: set[NodeNumber] = set()
        """Nodes whose heartbeats are ignored, so that a slow response makes them suspect."""
        self.cut_from: set[NodeNumber] = set()
        """Nodes that the client cannot exchange frames with until `reconnect` is called."""
        self.seen: dict[StorageKey, Context] = {}
        """The contexts that the session has received. Its later reads are checked against them."""
        self.answered: Operation | None = None
        """The latest successful get, from which kvclient._calls.responses builds a caller's
        result.
        """
        self.digests: dict[int, dict[NodeNumber, int]] = {}
        """The digest that each node returned, by operation id."""
        self.lost_us: dict[StorageKey, int] = {}
        """When the session was last reset for a key, because the cluster had lost data it had
        seen.
        """
        self.chance = random.Random(f"{cluster.seed} client {number}")
        self._hints_chance = random.Random(f"{cluster.seed} client {number} asks for hints")
        self._pinned: dict[int, NodeNumber] = {}
        self._batch: list[Operation] | None = None
        """The operations that are waiting to be submitted as one batch."""
        self._alarm = 0
        self.engine = self._new_engine(lag_ms)

    def _new_engine(self, lag_ms: int) -> Engine:
        cluster = self.cluster
        self.session = _Session(self)
        engine = Engine(
            session=self.session,
            rng=random.Random(f"{cluster.seed} attempts of client {self.number}"),
            random_bytes=random.Random(f"{cluster.seed} writes of client {self.number}").randbytes,
            alarm=self._set_alarm,
            suspect=self._suspect,
            poll_hints=self._query_hints,
            bounds=self.bounds,
        )
        assert engine.session is not None
        self.engine = engine
        time_ms = cluster.wall_ms - lag_ms
        engine.clock.set_max_skew(cluster.limits.max_skew_ms)
        engine.clock.observe(hlc_of_ms(time_ms), time_ms, self.now_s)
        topology = topology_of(encode_topology(cluster.topology))
        engine.session.bind(topology.cluster_id, topology.partition_bits)
        self.streams: dict[int, Stream] = {}
        if self.region:
            engine.router.move_to(self.region)
        self._install(topology)
        choose = engine.router.choose
        engine.router.choose = lambda operation, now: (  # type: ignore[method-assign]
            self._choose(operation) or choose(operation, now)
        )
        for stream in self.streams.values():
            stream.connect()
        return engine

    def _install(self, topology: Topology) -> None:
        """Route by a topology, as kvclient._transport.cluster_connection does."""
        old, self.streams = self.streams, {}
        for each in topology.members:
            self.streams[each.number] = old.pop(each.number, None) or Stream(self, each.number)
        connections = {number: stream.connection for number, stream in self.streams.items()}
        self.engine.connections = list(connections.values())
        had_regions = self.engine.router.is_multi_region
        self.engine.router.install(topology, connections)
        if self.region and self.region != self.engine.router.region:  # It has been removed.
            self.move_to(self.engine.router.region)
        elif self.engine.router.is_multi_region and not had_regions:
            self.engine.resend_pending(self.now_s)
        for stream in old.values():
            stream.end("left the cluster")

    @property
    def epoch(self) -> int:
        """The epoch of the topology that the client routes by."""
        topology = self.engine.router.topology
        assert topology is not None
        return topology.epoch

    def follow(self, epoch: int) -> None:
        """Apply the topology of a response's epoch if it is newer, as if the node had attached
        it.
        """
        if epoch > self.epoch:
            self._install(topology_of(encode_topology(self.cluster.epochs[epoch])))

    def move_to(self, region: str) -> None:
        """Send all requests to another region from now on, as a failover does."""
        self.region, self._moved_us = region, self.cluster.now_us
        self.engine.router.move_to(region)
        self.engine.resend_pending(self.now_s)

    def level_at_end(self, level: Level, began_us: int) -> Level:
        """Return the level of a call that ends now."""
        has_moved = self._moved_us > began_us or self.region != level.region
        region = Level.MOVED if has_moved else level.region
        return level._replace(region=region, last_epoch=self.cluster.topology.epoch)

    # ---- operations ----------------------------------------------------------------------

    def put(
        self,
        key: bytes,
        value: bytes | None,
        *,
        keyspace: str = "",
        at: NodeNumber | None = None,
        context: Read | None = None,
        is_merged: bool = False,
        is_update: bool = False,
        w: int = 0,
        consistency: str = "",
        ttl_ms: int = 0,
        timeout_us: int = DEADLINE_US,
        wait: bool = True,
    ) -> Write:
        """Write a value, or delete the key if `value` is None.

        - `at`: The node that receives the first attempt.
        - `context`: A read whose context makes this an explicit put.
        - `is_merged`: Whether the value merges all siblings that the read returned.
        - `is_update`: Whether the put is marked as mergeable, as those of `update` are.
        - `wait`: Whether to run the simulation until the write completes.
        """
        keyspace = keyspace or self.cluster.keyspace.name
        name = storage_key(keyspace, key)
        explicit = None
        if context is not None:
            seen = context.context if is_merged else context.shown
            explicit = sign_context(CLUSTER_KEY, name, seen)
        flags = PUT_EXPLICIT if explicit else 0
        put = kinds.MERGEABLE_PUT if is_update else kinds.PUT
        operation = Operation(
            keyspace,
            name_of(key),
            kinds.DELETE if value is None else put,
            value=value,
            quorum=w,
            consistency=consistency,
            flags=flags,
            context=explicit or b"",
            ttl_ms=ttl_ms,
        )
        write = Write(name, value, explicit is not None, NOTHING_SEEN, self.cluster.now_us, w=w)
        write.client = self.number
        write.level = self.cluster.watch.levels.begin(name, consistency, self.region)
        if context is not None and not is_merged:
            write.unseen = context.hidden
        self.cluster.watch.began(write)
        self._submit(operation, Putting(self, operation, write), at, timeout_us)
        if wait:
            self._wait(write)
        return write

    def delete(self, key: bytes, *, at: NodeNumber | None = None) -> Write:
        """Delete a key: the versions that the session has seen, and all older ones."""
        return self.put(key, None, at=at)

    def get(
        self,
        key: bytes,
        *,
        keyspace: str = "",
        at: NodeNumber | None = None,
        r: int = 0,
        consistency: str = "",
        explain: bool = False,
        timeout_us: int = DEADLINE_US,
        wait: bool = True,
        then: Callable[[Read], None] | None = None,
    ) -> Read:
        """Read a key, and call `then` when the read completes."""
        keyspace = keyspace or self.cluster.keyspace.name
        flags = GET_EXPLAIN if explain else 0
        operation = Operation(
            keyspace, name_of(key), kinds.GET, quorum=r, consistency=consistency, flags=flags
        )
        read = Read(storage_key(keyspace, key), self.cluster.now_us, r=r, client=self.number)
        read.level = self.cluster.watch.levels.begin(read.key, consistency, self.region)
        self.cluster.watch.began(read)
        self._submit(operation, Getting(self, operation, read, then), at, timeout_us)
        if wait:
            self._wait(read)
        return read

    def add(
        self,
        key: bytes,
        by: int,
        *,
        keyspace: str = "",
        ttl_ms: int = 0,
        at: NodeNumber | None = None,
        timeout_us: int = DEADLINE_US,
        then: Callable[[str, str, int, str | None, bytes], None],
    ) -> None:
        """Increment a counter, then call `then` with keyspace, key, amount, outcome and total."""
        keyspace = keyspace or self.cluster.keyspace.name
        operation = Increment(keyspace, name_of(key), by, ttl_ms=ttl_ms)
        report = partial(then, keyspace, key.decode(), by)
        self._submit(operation, Adding(self, operation, report), at, timeout_us)

    def _submit(
        self, operation: Operation, waiter: Any, at: NodeNumber | None, timeout_us: int
    ) -> None:
        operation.waiter = waiter
        operation.deadline = (self.cluster.now_us + timeout_us) / _SECOND_US
        for stream in self.streams.values():
            stream.look(self.now_s)
        if self._batch is not None:
            self._batch.append(operation)
            return
        if at is not None:
            self._pinned[self.engine._next_id] = at  # the id that the operation is about to get
        self.engine.submit(operation, self.now_s)

    def together(self, query: Callable[[], None]) -> None:
        """Submit all gets or puts that `ask` starts as one batch."""
        self._batch = batch = []
        query()
        self._batch = None
        self.engine.submit_all(batch, self.now_s)

    def _wait(self, call: Read | Write) -> None:
        self.cluster.run(2 * DEADLINE_US, until=lambda: call.outcome is not None)
        assert call.outcome is not None

    def _choose(self, operation: Operation) -> NodeConnection | None:
        """Return the connection that the test chose, if any. `at` applies to one attempt only."""
        node = self._pinned.pop(operation.id, None)
        if node is None:
            node = self.prefers
        if node is None:
            return None
        stream = self.streams.get(node)
        if stream is None:
            return None  # the node has left the cluster
        stream.connect()
        connection = stream.connection
        return (
            connection
            if connection.state is ConnectionState.READY and connection not in operation.others
            else None
        )

    def on_renounced(self, name: StorageKey, found: bytes) -> None:
        """Handle a session reset for a key, and check that no node still has the abandoned data.

        From now on the session's reads only have to cover `found` (docs/use/client.md).
        """
        seen, there = self.seen.get(name, NOTHING_SEEN), self.opened(name, found)
        if covers_all(there, seen):
            return  # the unmet part of the watermark belonged to other keys
        self.seen[name] = there
        self.lost_us[name] = self.cluster.now_us
        for (node, family, place), held in self.cluster.watch.stores.held.items():
            if node not in self.cluster.hosts:
                continue  # the node was lost or has left the cluster
            key = split_hint_key(place)[1] if family is Family.HINTS else place
            if key == name and covers_all(held.record.context, seen):
                message = f"a session gives up what node {node} has"
                self.cluster.fail(name, message, name="5-session-goes-on")

    def _suspect(self, connection: NodeConnection) -> None:
        if connection.number in self.streams:
            self.streams[connection.number].suspect()

    def _query_hints(self) -> None:
        """Query every node for pending hints, each after its own random delay."""
        answers: list[bool] = []
        hosts = [*self.cluster.hosts.values()]

        def query(host: Host) -> None:
            incarnation, is_cut = host.incarnation, host.number in self.cut_from
            if incarnation is None or host.is_paused or is_cut:
                answers.append(True)
            else:
                former = incarnation.background.schedule.former
                answers.append(incarnation.hints.pending > 0 or former.holds_unread)
            if len(answers) == len(hosts):
                self.engine.on_hints(self.now_s, has_hints=any(answers))

        for host in hosts:
            self.cluster.later(self._hints_chance.randint(*_DELAY_US), partial(query, host))

    def close(self) -> None:
        """Close the client. Operations in flight complete with the outcome known so far."""
        self.engine.close()

    def opened(self, key: StorageKey, context: bytes) -> Context:
        """Decode a context that the cluster issued."""
        return self.cluster.watch.stores.context(key, context)

    def learn(self, key: StorageKey, context: Context) -> None:
        """Remember what the session has now seen."""
        self.seen[key] = join(self.seen.get(key, NOTHING_SEEN), context)

    def record_digests(self, node: NodeNumber, response: kv_pb2.PipelineResponse) -> None:
        """Record the digests in a node's response, whether or not they came with values."""
        for digests in (response.digests, response.gets):
            for number, digest in zip(digests.id, digests.digest, strict=False):
                if digest:
                    self.digests.setdefault(number, {})[node] = digest

    # ---- network partitions between this client and a node -------------------------------------

    def cut(self, node: NodeNumber) -> None:
        """Block all traffic between this client and a node."""
        self.cut_from.add(node)

    def reconnect(self, node: NodeNumber) -> None:
        """Unblock traffic with a node, and deliver the held frames unless the stream was closed."""
        self.cut_from.discard(node)
        if node in self.streams:
            self.streams[node].release()

    # ---- time ------------------------------------------------------------------------------

    @property
    def now_s(self) -> float:
        """The client's monotonic clock."""
        return self.cluster.now_us / _SECOND_US

    def _set_alarm(self, when: float) -> None:
        self._alarm += 1
        number = self._alarm
        delay_us = max(0, math.ceil(when * _SECOND_US) - self.cluster.now_us)
        self.cluster.later(delay_us, lambda: self._on_alarm(number, when))

    def _on_alarm(self, number: int, when: float) -> None:
        if number != self._alarm:
            return  # a newer alarm has replaced this one
        now = max(self.now_s, when)
        for stream in self.streams.values():
            if (
                stream.front is None
                or stream.connection.unanswered
                or stream.suspected_at is not None
            ):
                stream.look(now)
        self.engine.on_alarm(now)


class _Session(Session):
    """A session that reports every reset to the simulated client.

    The real session counts a reset only if it had certainly seen data of that very key. For a key
    that it no longer tracks, it knows only the partition's watermark.
    """

    def __init__(self, client: Client) -> None:
        super().__init__(bounds=client.bounds)
        self._client = client
        self._evicted: set[tuple[str, Name]] = set()
        """The keys that were folded into a watermark."""
        self._cut_marks: set[int] = set()
        """The partitions whose watermark has exceeded its bound."""
        self._cut_entries: set[int] = set()
        """The partitions in which the entry of a single key has exceeded its bound."""

    def may_have_dropped(self, keyspace: str, key: Name) -> bool:
        """Return whether the session's bounds may have made it forget what it saw of a key."""
        partition = self._client.cluster.partition_of(storage_key(keyspace, key))
        is_evicted = (keyspace, key) in self._evicted
        return partition in self._cut_entries or (is_evicted and partition in self._cut_marks)

    def _evict(self) -> None:
        self._evicted.add(next(iter(self._entries)))
        super()._evict()

    def _drop_pair(self, partition: int) -> None:
        self._cut_marks.add(partition)
        super()._drop_pair(partition)

    def _merged(self, old: _Entry, context: bytes) -> _Entry:
        forgotten = self.forgotten
        merged = super()._merged(old, context)
        if self.forgotten > forgotten:
            self._cut_entries.add(old.partition)
        return merged

    def renounce(
        self, keyspace: str, key: Name, partition: int, *, unmet: tuple[bytes, bytes], found: bytes
    ) -> bool:
        """Reset the session for a key, and notify the client if that took effect."""
        is_given_up = self.recall(keyspace, key, partition) == unmet
        is_lost = super().renounce(keyspace, key, partition, unmet=unmet, found=found)
        if is_given_up:
            self._client.on_renounced(storage_key(keyspace, key), found)
        return is_lost
