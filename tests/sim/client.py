"""A client of the simulated cluster: the real client's engine, session and codec in virtual time.

What it decides: nothing of its own. Where to send, when to try again, when to stamp anew and what
a session has seen are kvclient's. Laws: every operation ends by its deadline, once; no read is
older than what its session has seen, unless its bounds made it forget (tests/sim/calls.py). Its
tests are tests/sim/test_client.py, tests/sim/test_cluster.py.
Left out: discovery, connections (tests/sim/client_stream.py).
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from functools import partial
from typing import Any

from kvclient._base.clock import hlc_of_ms
from kvclient._base.key_names import Name
from kvclient._routing.engine import Engine
from kvclient._routing.operation import (
    GET_EXPLAIN,
    PUT_DELETE,
    PUT_EXPLICIT,
    ConnectionState,
    NodeConnection,
    Operation,
)
from kvclient._routing.router import Topology
from kvclient._sessions.session import Session, _Entry
from kvclient._transport.topology_codec import topology_of
from kvclient.bounds import BOUNDS, Bounds
from kvnode.core.batch import Family
from kvnode.core.handoff.hints import split_hint_key
from kvnode.core.keys import StorageKey
from kvnode.core.messages import NodeNumber
from kvnode.core.versions.context import seal_context
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, covers_all, join
from kvnode.runtime.topology_codec import encode_topology
from kvproto import kv_pb2
from tests.sim.calls import Adding, Getting, Putting
from tests.sim.checks import Read, Write
from tests.sim.client_stream import Stream
from tests.sim.cluster import CLUSTER_KEY, Cluster
from tests.sim.host import Host
from tests.sim.keys import name_of, storage_key

DEADLINE_US = 5_000_000
_DELAY_US = (100, 1_000)
_SECOND_US = 1_000_000


class Client:
    """One session."""

    def __init__(
        self,
        cluster: Cluster,
        number: int,
        *,
        lag_ms: int = 0,
        restamps: bool = True,
        restamps_retries: bool = False,
        bounds: Bounds = BOUNDS,
    ) -> None:
        self.cluster = cluster
        self.bounds = bounds
        self.number = number
        self.restamps = restamps
        self.restamps_retries = restamps_retries
        """Also puts of which an earlier attempt may have been seen: unsound, to show that it is."""
        self.prefers: NodeNumber | None = None
        """Asked rather than others, whatever the topology says."""
        self.deaf_to: set[NodeNumber] = set()
        """Nodes that are taken for silent as soon as they owe an answer for a while."""
        self.cut_from: set[NodeNumber] = set()
        """Nodes to and from which nothing gets through until they are mended."""
        self.seen: dict[StorageKey, Context] = {}
        """What the session has been told, to hold its reads to it."""
        self.answered: Operation | None = None
        """The get that succeeded last, as kvclient._calls.responses makes of it what callers are
        given."""
        self.told: dict[int, dict[NodeNumber, int]] = {}
        """Digests of what nodes hold, by the operation for which they were asked."""
        self.lost_us: dict[StorageKey, int] = {}
        """When the session gave up what it had seen of a key: there is less by now."""
        self.chance = random.Random(f"{cluster.seed} client {number}")
        self._hints_chance = random.Random(f"{cluster.seed} client {number} asks for hints")
        self._pinned: dict[int, NodeNumber] = {}
        self._batch: list[Operation] | None = None
        """What waits to begin as one batch."""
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
            ask_for_hints=self._ask_for_hints,
            bounds=self.bounds,
        )
        assert engine.session is not None
        self.engine = engine
        time_ms = cluster.wall_ms - lag_ms
        engine.clock.observe(hlc_of_ms(time_ms), time_ms, self.now_s)
        topology = topology_of(encode_topology(cluster.topology))
        engine.session.bind(topology.cluster_id, topology.partition_bits)
        self.streams: dict[int, Stream] = {}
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
        self.engine.router.install(topology, connections)
        for stream in old.values():
            stream.end("left the cluster")

    @property
    def epoch(self) -> int:
        """Of the topology that requests are routed by."""
        topology = self.engine.router.topology
        assert topology is not None
        return topology.epoch

    def follow(self, epoch: int) -> None:
        """A node has answered by the topology of an epoch, and sent that along if it is news."""
        if epoch > self.epoch:
            self._install(topology_of(encode_topology(self.cluster.epochs[epoch])))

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
        w: int = 0,
        ttl_ms: int = 0,
        timeout_us: int = DEADLINE_US,
        wait: bool = True,
    ) -> Write:
        """Write (None: delete).

        `at`: the node that is asked first; `context`: of a read, explicitly; `is_merged`: the value
        is made of all that this read told of; `wait`: until it ends.
        """
        keyspace = keyspace or self.cluster.keyspace.name
        name = storage_key(keyspace, key)
        explicit = None
        if context is not None:
            seen = context.context if is_merged else context.shown
            explicit = seal_context(CLUSTER_KEY, name, seen)
        flags = (PUT_DELETE if value is None else 0) | (PUT_EXPLICIT if explicit else 0)
        operation = Operation(
            keyspace,
            name_of(key),
            is_put=True,
            value=value,
            quorum=w,
            flags=flags,
            context=explicit or b"",
            ttl_ms=ttl_ms,
        )
        write = Write(name, value, explicit is not None, NOTHING_SEEN, self.cluster.now_us, w=w)
        write.client = self.number
        if context is not None and not is_merged:
            write.unseen = context.hidden
        self.cluster.watch.began(write)
        self._submit(operation, Putting(self, operation, write), at, timeout_us)
        if wait:
            self._wait(write)
        return write

    def delete(self, key: bytes, *, at: NodeNumber | None = None) -> Write:
        """Delete what the session has seen, and what is older."""
        return self.put(key, None, at=at)

    def get(
        self,
        key: bytes,
        *,
        keyspace: str = "",
        at: NodeNumber | None = None,
        r: int = 0,
        explain: bool = False,
        timeout_us: int = DEADLINE_US,
        wait: bool = True,
        then: Callable[[Read], None] | None = None,
    ) -> Read:
        """Read; `then` is called when it has ended."""
        keyspace = keyspace or self.cluster.keyspace.name
        flags = GET_EXPLAIN if explain else 0
        operation = Operation(keyspace, name_of(key), is_put=False, quorum=r, flags=flags)
        read = Read(storage_key(keyspace, key), self.cluster.now_us, r=r, client=self.number)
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
        timeout_us: int = DEADLINE_US,
        then: Callable[[str, str, int, str | None, bytes], None],
    ) -> None:
        """Add to a counter; `then` is told which, by how much, the outcome and the number."""
        keyspace = keyspace or self.cluster.keyspace.name
        operation = Operation(keyspace, name_of(key), is_put=True)
        operation.by = by
        tell = partial(then, keyspace, key.decode(), by)
        self._submit(operation, Adding(self, operation, tell), None, timeout_us)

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
            self._pinned[self.engine._next_id] = at  # the id that it is about to get
        self.engine.submit(operation, self.now_s)

    def together(self, ask: Callable[[], None]) -> None:
        """Have all that `ask` asks for, gets or puts, begin as those of one batch do."""
        self._batch = batch = []
        ask()
        self._batch = None
        self.engine.submit_all(batch, self.now_s)

    def _wait(self, call: Read | Write) -> None:
        self.cluster.run(2 * DEADLINE_US, until=lambda: call.outcome is not None)
        assert call.outcome is not None

    def _choose(self, operation: Operation) -> NodeConnection | None:
        """Return the lane that the test wants, if any; each wish holds for one attempt."""
        node = self._pinned.pop(operation.id, None)
        if node is None:
            node = self.prefers
        if node is None:
            return None
        stream = self.streams.get(node)
        if stream is None:
            return None  # it has left
        stream.connect()
        connection = stream.connection
        return (
            connection
            if connection.state is ConnectionState.READY and connection not in operation.others
            else None
        )

    def on_renounced(self, name: StorageKey, found: bytes) -> None:
        """The session takes what was found of a key for all there is: no store may have more.

        Its reads are promised no more than that from now on (docs/client.md, Sessions).
        """
        seen, there = self.seen.get(name, NOTHING_SEEN), self.opened(name, found)
        if covers_all(there, seen):
            return  # its watermark asked for what it had seen of other keys
        self.seen[name] = there
        self.lost_us[name] = self.cluster.now_us
        for (node, family, place), held in self.cluster.watch.stores.held.items():
            if node not in self.cluster.hosts:
                continue  # its machine is lost, or it has left
            key = split_hint_key(place)[1] if family is Family.HINTS else place
            if key == name and covers_all(held.record.context, seen):
                told = f"a session gives up what node {node} has"
                self.cluster.fail(name, told, name="5-session-goes-on")

    def _suspect(self, connection: NodeConnection) -> None:
        if connection.number in self.streams:
            self.streams[connection.number].suspect()

    def _ask_for_hints(self) -> None:
        """Have every node say whether it keeps hints, each at an instant of its own."""
        answers: list[bool] = []
        hosts = [*self.cluster.hosts.values()]

        def ask(host: Host) -> None:
            life, is_cut = host.life, host.number in self.cut_from
            if life is None or host.is_paused or is_cut:
                answers.append(True)
            else:
                former = life.background.schedule.former
                answers.append(life.hints.pending > 0 or former.holds_unread)
            if len(answers) == len(hosts):
                self.engine.on_hints(self.now_s, are_kept=any(answers))

        for host in hosts:
            self.cluster.later(self._hints_chance.randint(*_DELAY_US), partial(ask, host))

    def close(self) -> None:
        """Go away: whatever is under way ends with what may be concluded now."""
        self.engine.close()

    def opened(self, key: StorageKey, context: bytes) -> Context:
        """Return what a context says that the cluster gave out."""
        return self.cluster.watch.stores.context(key, context)

    def learn(self, key: StorageKey, context: Context) -> None:
        """Remember what the session has now seen."""
        self.seen[key] = join(self.seen.get(key, NOTHING_SEEN), context)

    def note_told(self, node: NodeNumber, response: kv_pb2.PipelineResponse) -> None:
        """A node tells digests, with values or alone."""
        for told in (response.digests, response.gets):
            for number, digest in zip(told.id, told.digest, strict=False):
                if digest:
                    self.told.setdefault(number, {})[node] = digest

    # ---- the cut between this client and a node -------------------------------------------------

    def cut(self, node: NodeNumber) -> None:
        """Have nothing get through to and from a node."""
        self.cut_from.add(node)

    def mend(self, node: NodeNumber) -> None:
        """Let through again, also what has been stuck on the way, unless it was given up."""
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
            return  # another one has taken its place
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
    """Tells what it gives up. The real one counts only what it had surely seen of that very key,
    and of one that it no longer tracks it knows no more than its partition's watermark."""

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
        """Have the client know if it was given up."""
        is_given_up = self.recall(keyspace, key, partition) == unmet
        is_lost = super().renounce(keyspace, key, partition, unmet=unmet, found=found)
        if is_given_up:
            self._client.on_renounced(storage_key(keyspace, key), found)
        return is_lost
