"""Announces expired keys to this node's subscribers.

No command runs when a key expires, so the events come from the change feed. Every node that has
subscribers reads the whole feed, and delivers only to its own connections.

Invariants:
- No feed is read unless its keyspace announces expiries and a subscription could match them.
- An expiry is announced once, whatever has become of its key (kvnode.core.requests.feed.expiries).
- Repairs and transfers journal old expiries again. None from before a consumer began is announced.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator

from kvnode.core.keys import decode_key, is_plain
from kvnode.core.messages.events import ErrorCode, Failure
from kvnode.core.messages.feed import ChangesResult
from kvnode.core.node import Node
from kvnode.core.requests.feed.expiries import ExpiryTally
from kvnode.core.ring.scopes import node_scope
from kvnode.redis.cluster.event_channels import messages_of
from kvnode.redis.cluster.relay import Relay
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.feeds import FeedService
from kvnode.runtime.clients.requests import FeedRequest
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.peers.publications import Publication
from kvproto.policy.notification_flags import announces_expiries

log = logging.getLogger(__name__)

_WAIT_MS = 10_000
_RETRY_S = 0.25


class ExpiryAnnouncer:
    """Runs one consumer of the change feed for each keyspace whose expiries are wanted."""

    def __init__(
        self, node: Node, feeds: FeedService, relay: Relay, fail: Callable[[BaseException], None]
    ) -> None:
        self._node, self._feeds, self._relay, self._fail = node, feeds, relay, fail
        self._consumers: dict[str, asyncio.Task[None]] = {}
        self._tally = ExpiryTally()

    def refresh(self) -> None:
        """Start and stop consumers, according to the current subscriptions and settings."""
        keyspaces = self._node.topology.keyspaces if self._relay.broker.event_names else ()
        wanted = [
            each.name for each in keyspaces if announces_expiries(each.notify_keyspace_events)
        ]
        for name in self._consumers.keys() - wanted:
            self._consumers.pop(name).cancel()
        for name in wanted:
            if name not in self._consumers:
                self._consumers[name] = asyncio.create_task(self._consume(name))
                self._consumers[name].add_done_callback(self._on_ended)

    def close(self) -> None:
        """Stop all consumers, because the node stops."""
        for consumer in self._consumers.values():
            consumer.cancel()

    def _on_ended(self, consumer: asyncio.Task[None]) -> None:
        if not consumer.cancelled() and (bug := consumer.exception()) is not None:
            self._fail(bug)

    async def _consume(self, name: str) -> None:
        cursor, since_ms = b"", wall_ms()
        while True:
            request = FeedRequest(name, cursor=cursor, wait_ms=_WAIT_MS)
            page = await self._feeds.changes(request, ANYBODY, is_internal=True)
            if not isinstance(page, Failure):
                cursor, delivered = page.cursor, asyncio.Event()
                since_ms = min(since_ms, wall_ms())  # The clock may have been set back.
                self._relay.receive([*self._messages(name, page, since_ms)], delivered.set)
                await delivered.wait()
            elif cursor and page.code in (ErrorCode.CURSOR_EXPIRED, ErrorCode.INVALID_REQUEST):
                log.info("expiry_notifications_restarted keyspace=%s why=%s", name, page.message)
                cursor = b""
            else:
                await asyncio.sleep(_RETRY_S)

    def _messages(self, name: str, page: ChangesResult, since_ms: int) -> Iterator[Publication]:
        topology = self._node.topology
        keyspace, scope = topology.keyspace(name), node_scope(topology, self._node.replica.number)
        for key, expired_ms in self._tally.add(page, topology, scope):
            if expired_ms >= since_ms and is_plain(key):
                yield from messages_of(keyspace, "expired", decode_key(key).partition_part)
