"""Feature levels, which let nodes of different releases share a cluster during an upgrade.

Every node announces its level in the handshake (kvnode.runtime.peers.handshakes). A node supports
all features up to its level, and uses a feature only if the peers that it affects support it too.

A feature that older nodes would misunderstand gets a name in `FeatureLevel`, for the level of the
next release. Levels that have been released never change, because their numbers are sent to peers.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum

from kvnode.core.ring.topology import Member


class FeatureLevel(IntEnum):
    """One level for each release that added features, followed by the names of those features."""

    V0_1 = 1
    """Release 0.1.0."""

    V0_2 = 2
    """Release 0.2.0."""
    TOPOLOGY_CHANGES = V0_2
    """Takes part in Paxos rounds that change the topology. An older node would drop the fields of a
    changed topology that it does not know.
    """
    COUNTERS = V0_2
    """Counters and touches (TTL updates). An older node would treat concurrent increments as a
    conflict, and a touch as an ordinary write.
    """

    V0_3 = 3
    """Release 0.3.0."""
    ACK_RANGES = V0_3
    """Accepts one acknowledgement for a range of consecutive replica writes. Release 0.2.0 knows
    ranges too, but can crash if one includes an increment.
    """
    ENCRYPTED_CURSORS = V0_3
    """Continues a scan from an encrypted cursor."""
    LARGE_COLLECTION_EXCHANGES = V0_3
    """Compares large collections during anti-entropy without crashing
    (kvnode.core.jobs.antientropy.legacy_guard).
    """
    CLEANUP = V0_3
    """Reads counters that were folded or closed during a concurrent write, and purges their
    tombstones (kvnode.core.jobs.reaping.cleanup).
    """
    CONDITIONAL_WRITES = V0_3
    """Takes part in Paxos rounds for single keys (kvnode.core.requests.conditional)."""
    FLUSHES = V0_3
    """Removes the earlier generations of a flushed keyspace (kvnode.core.replica.dropped)."""
    PUBLICATIONS = V0_3
    """Delivers the messages of Redis's PUBLISH (kvnode.runtime.peers.publications)."""
    TYPED_KEYS = V0_3
    """Keeps the headers of typed keys (kvnode.core.versions.types.header)."""

    V0_4 = 4
    """Release 0.4.0."""
    LATCHES = V0_4
    """Grants latches (kvnode.core.requests.latches), and knows the keyspace setting
    `isolate_commands`.
    """
    SUBSCRIBER_COUNTS = V0_4
    """Reports its subscribers to other nodes (kvnode.redis.commands.subscriber_counts)."""
    SUMMARIES = V0_4
    """Answers for the sizes and ranks of typed keys from memory (kvnode.core.jobs.summaries)."""
    FEED = V0_4
    """Keeps and serves a journal for the change feed, and delivers keyspace notifications."""
    SIZE_LIMITS = V0_4
    """Knows and enforces the keyspace settings `max_bytes` and `evict`."""
    REGIONS = V0_4
    """Knows regions, and the keyspace settings `consistency` and `home`."""
    SHARED_POPS = V0_4
    """Serves several pops of a list in one call (kvnode.redis.typed.lists.takers)."""
    REMNANTS = V0_4
    """Accepts and reads proposals for former counters and typed keys
    (kvnode.core.requests.conditional.remnants).
    """

    V0_5 = 5
    """Release 0.5.0."""
    JOURNAL_COPIES = V0_5
    """Stores and serves the journals of departed members (kvnode.core.jobs.journal.handoff)."""
    WHOLE_COMMANDS = V0_5
    """Reports that it is full, and finishes admitted commands (kvnode.core.replica.space)."""
    AGREED_TIMES = V0_5
    """Keeps coordinating in an even split of the clocks
    (kvnode.core.membership.liveness.clock_skew).
    """
    FORWARDED_CALLS = V0_5
    """Serves the gRPC calls that a sick peer forwards (kvnode.runtime.clients.forwarding)."""
    GROUPS = V0_5
    """Keeps the groups when it computes a placement (kvnode.core.ring.assignment.placement)."""
    QUIET_PEERS = V0_5
    """Needs no regular heartbeats from every peer (kvnode.core.membership.liveness.detector)."""
    TOKEN_RANGES = V0_5
    """Coordinates scans of a range of tokens (kvnode.runtime.clients.scans)."""
    ABSENT_DELETES = V0_5
    """Accepts a conditional delete of an absent key (kvnode.redis.values.rewrites)."""
    EXPULSION = V0_5
    """Exchanges no data with an expelled member (kvnode.core.jobs.rebalance.expulsion)."""

    V0_6 = 6
    """Release 0.6.0."""
    CONTACT_REPORTS = V0_6
    """Reports whether it reaches a peer and holds hints for it (kvnode.core.jobs.rejoin)."""
    MISSING_KEYS = V0_6
    """Restores only the absent keys of a backup (kvnode.runtime.clients.missing_keys)."""
    WEAK_RESPONSES = V0_6
    """Counts weak responses last, and passes hints on (kvnode.core.requests.hint_relay)."""

    V0_7 = 7
    """Release 0.7.0."""
    COMMAND_TERMS = V0_7
    """Applies a request's r and TTL at a key's home (kvnode.redis.state.terms)."""

    V0_8 = 8
    """Release 0.8.0."""
    REPEATED_TAKES = V0_8
    """Serves the retries of a move at a list's home (kvnode.redis.typed.lists.procedures)."""
    PLACED_PUSHES = V0_8
    """Stores items at positions that the calling node has chosen (kvnode.redis.typed.lists.pushes).
    """
    FRACTIONS = V0_8
    """Reads counters whose totals have fractions (kvnode.core.versions.types.counter)."""
    PROMPT_PART_REMOVAL = V0_8
    """Comes with a `kvnode backup` that does not need the parts of replaced values for a day
    (kvnode.core.jobs.replaced_parts).
    """
    KEPT_TTLS = V0_8
    """Applies a request's `keep_ttl` at a key's home (kvnode.redis.state.terms)."""

    V0_9 = 9
    """Release 0.9.0."""


OLDEST_LEVEL = FeatureLevel.V0_8
"""The lowest level that a peer may have (kvnode.runtime.peers.version_gate)."""
CURRENT_LEVEL = max(FeatureLevel)
"""The feature level that this node supports and announces to its peers."""


class PeerLevels:
    """The feature level of each peer, as of its latest handshake with this node.

    The levels outlast a restart (kvnode.runtime.peers.remembered_levels). A peer that has never
    announced a level counts as having `OLDEST_LEVEL`.
    """

    __slots__ = ("_levels",)

    def __init__(self, own_number: int) -> None:
        self._levels = {own_number: CURRENT_LEVEL}

    def record(self, node: int, level: FeatureLevel) -> None:
        """Record the feature level that a peer announced. A downgrade of the peer lowers its
        level.
        """
        self._levels[node] = level

    def supports(self, node: int, feature: FeatureLevel) -> bool:
        """Return whether one peer is known to support a feature."""
        return self._levels.get(node, OLDEST_LEVEL) >= feature

    def lacking(self, feature: FeatureLevel, members: Iterable[Member]) -> list[str]:
        """Return the ids of the members that are not known to support a feature."""
        return [member.id for member in members if not self.supports(member.number, feature)]

    unconfirmed = lacking
