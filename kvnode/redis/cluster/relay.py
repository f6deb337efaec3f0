"""Publishes messages to the whole cluster, and delivers those that other nodes have published.

A node sends every message to every linked peer, and keeps no record of who subscribes elsewhere. A
subscription is therefore in effect on all nodes as soon as it is confirmed.

The price is that more nodes add no capacity for publishers, and that subscribers on different nodes
can see the messages of two publishers in different orders.

Invariants:
- The messages of one publisher reach each subscriber in order, and at most once.
- A publisher waits for a peer that is merely slower than it, so a burst loses nothing. It does not
  wait for a stalled peer, whose messages are dropped once its queue is full.
- Deliveries pause regularly for the event loop's other work, however many subscribers there are.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from kvnode.redis.cluster.broker import CHANNEL_BYTES_MAX, Broker, Kind
from kvnode.redis.procedures.steps import Steps, wait
from kvnode.runtime.peers.publications import (
    QUEUE_BYTES_MAX,
    STALL_US,
    Publication,
    PublicationQueue,
)

CROWDED_BYTES = 1 << 20
"""Above this many bytes in a peer's queue, each publisher gets one message in for each batch."""
DELIVERIES_PER_PASS = 1_024
"""After about this many deliveries or pattern tests, the event loop does its other work."""
_PAUSE_S = 0.02


class Relay:
    """Connects a node's broker with those of its peers.

    Attributes:
        broker: The subscriptions on this node.
        queues: Returns the queues of the peers that take publications now.
        published: The number of messages that this node's clients have published.
        dropped: The number of times that a message did not fit into a stalled peer's queue.
    """

    def __init__(self, queues: Callable[[], Iterable[PublicationQueue]] = tuple) -> None:
        self.broker = Broker()
        self.queues = queues
        self.published = self.dropped = 0
        self._work = 0
        """The deliveries and pattern tests since the last pause."""
        self._arrived: deque[tuple[Iterator[Publication], Callable[[], None]]] = deque()

    @property
    def is_idle(self) -> bool:
        """Whether all published messages have been sent, except to stalled peers."""
        return self._fuller_than(0) is None

    def publish(self, publication: Publication) -> Steps[int]:
        """Send a message to all nodes, and return the number of its receivers on this one."""
        # Waiting only once at the lower limit keeps a fast publisher from starving the others.
        queue = self._fuller_than(CROWDED_BYTES)
        while queue is not None:
            yield from wait(self._progress_of(queue))
            queue = self._fuller_than(QUEUE_BYTES_MAX - publication.size)
        self.published += 1
        for queue in self.queues():
            self.dropped += not queue.offer(publication)
        count = self._deliver(publication)
        if self._work >= DELIVERIES_PER_PASS:
            yield from wait(asyncio.sleep(self._end_pass()))
        return count

    def count_receivers(self, publication: Publication) -> int:
        """Return the result that `publish` would have now, without sending the message."""
        keyspace, channel, _, is_sharded, _ = publication
        kind = Kind.SHARD_CHANNEL if is_sharded else Kind.CHANNEL
        return self.broker.count_receivers(channel, keyspace, kind)

    def announce(self, batch: Sequence[Publication]) -> None:
        """Send the node's own messages to all nodes. Unlike a client, the node cannot wait."""
        for queue in self.queues():
            self.dropped += sum(not queue.offer(each) for each in batch)
        self.receive(batch, lambda: None)

    def receive(self, batch: Sequence[Publication], on_delivered: Callable[[], None]) -> None:
        """Deliver a batch locally after those that arrived earlier, then call `on_delivered`."""
        self._arrived.append((iter(batch), on_delivered))
        if len(self._arrived) == 1:
            self._deliver_arrived()

    def _deliver_arrived(self) -> None:
        while self._arrived:
            publications, on_delivered = self._arrived[0]
            for publication in publications:
                self._deliver(publication)
                if self._work >= DELIVERIES_PER_PASS:
                    asyncio.get_running_loop().call_later(self._end_pass(), self._deliver_arrived)
                    return
            self._arrived.popleft()
            on_delivered()

    def _end_pass(self) -> float:
        """Return the pause before further deliveries.

        A request needs many passes of the event loop, so it would be slow if each pass had a costly
        message. Such a message is followed by a pause that grows with its work.
        """
        work, self._work = self._work, 0
        return _PAUSE_S * (work // (8 * DELIVERIES_PER_PASS))

    def _deliver(self, publication: Publication) -> int:
        keyspace, channel, message, is_sharded, key = publication
        kind = Kind.SHARD_CHANNEL if is_sharded else Kind.CHANNEL
        count = self.broker.publish_locally(channel, message, keyspace, kind, key)
        self._work += 1 + count + len(self.broker.names(Kind.PATTERN))
        self._work += self.broker.wildcard_bytes * len(channel) // CHANNEL_BYTES_MAX
        return count

    def _fuller_than(self, size: int) -> PublicationQueue | None:
        """Return a queue with more than `size` bytes whose peer is not stalled, if there is one."""
        for queue in self.queues():
            if queue.size > size and not queue.is_stalled:
                return queue
        return None

    @staticmethod
    async def _progress_of(queue: PublicationQueue) -> None:
        """Wait until publications leave a queue, or its peer has stalled."""
        if not queue.waiting:  # The queue has emptied before this task began.
            return
        has_progressed = asyncio.Event()
        queue.on_progress.append(has_progressed.set)
        with suppress(TimeoutError):
            async with asyncio.timeout(STALL_US / 1e6):
                await has_progressed.wait()
