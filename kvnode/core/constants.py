"""Fixed limits of a node, which are part of a format or of the store's semantics.

The limits that an operator can set are in kvnode.core.settings. Every queue, map and buffer must be
bounded by a constant or a setting.
"""

from __future__ import annotations

KEY_BYTES_MAX = 4_096
"""The maximum length of a key. For an entry of a collection, it includes the collection's name."""

KEYSPACE_NAME_BYTES_MAX = 64
WRITE_ID_BYTES = 16

USERS_MAX, RIGHTS_MAX = 1_000, 64
"""The most users in a cluster, and rights for one user. Every node stores them in the topology."""

CONTEXT_ENTRIES_MAX = 512
"""The most (actor, counter) pairs in a context. There is one per incarnation; the newest are
kept.
"""

WRITER_DOTS_MAX = 16
"""The most single dots of one actor in the context returned for a write that leaves siblings."""

SIBLINGS_MAX = 128
"""The most siblings of one key. Only explicit contexts that never cover anything come near it."""

RECORD_BYTES_MAX = 32 << 20
"""The most bytes of all siblings' values together, because a record is sent in one message."""

SIBLINGS_KEPT, SIBLINGS_KEPT_BYTES = 8, 16 << 20
"""How many siblings an owner keeps when it accepts a write (kvnode.core.replica.sibling_limit)."""

COUNTER_WRITERS_MAX = 4_096
"""The most individual writers of a counter, at 24 bytes each. A further writer is refused."""
COUNTER_WRITERS_KEPT = 256
"""When a counter has more writers than this, the expired ones are folded into one sum."""
COUNTER_WRITER_MS = 24 * 3_600_000
"""The lifetime of a counter writer id. Clients switch to a new id well before it expires."""
COUNTER_GONE_MS = 3 * COUNTER_WRITER_MS
"""The age at which a writer may be folded. Its increments on a node that was down for all that time
are then no longer counted.
"""

VOTES_MAX = 1_024
WATERMARK_ENTRIES_MAX = 512

SEEN_INTERVALS_MAX = 64
"""The most intervals of counters above a floor. Dropping one is safe: anti-entropy restores it."""

TREE_RING = 8_192
"""Entries in the ring buffer of hash tree changes, one per turn. Each tree's snapshot (at most 8
KiB) is written once per half ring, so a longer ring writes less but loads more slowly.
"""
TREE_STEP = 64
"""A turn takes one more ring entry for every so many changes, which bounds the ring's size."""

DAMAGED_KEYS_MAX = 4_096
"""The most damaged keys that await recovery. The next scrub finds any others again."""

DISPUTED_KEYS_MAX = 1_024
"""The most disputed keys that await resolution. The next exchange or read finds any others
again.
"""

OWN_WRITES_MAX = 65_536
"""The most keys for which a fallback node remembers its own writes. Beyond it, contexts get
longer.
"""

SETTLING_KEYS_MAX = 4_096
"""The most conflicts that a node tracks while it waits to settle them. Others are handled later."""

LOGGED_NAMES_MAX = 4_096
"""The number of recent conflict log keys that a node remembers, to count a repeated entry once."""

LOGGED_MS_LEAST = 3_600_000
"""The minimum time for which a conflict log entry is kept, even if the log is full."""

LOG_HANDOFF_ENTRIES = 128
"""The number of conflict log entries that a departing member sends at a time."""

CALLS_PENDING_MAX = 16_384
"""The most unary calls that gRPC queues for the node, at 13 kB each. It cancels further calls."""

CORE_WILL_DO_BYTES = 4_096
"""For a larger record, a coordinator that holds a replica requests only the other owners' metadata,
which shows whether they agree. For a smaller one, the risk of a second request costs more.
"""

FRAME_OPERATIONS_MAX = 4_096
"""The most operations in a frame that a node accepts. Its own hold at most `frame_operations`."""

FLUSH_SHARE = 0.5
FLUSH_MS_MOST = 25.0
"""A message waits to be batched for this share of the current response time, and at most this long.
Slow responses mean a busy machine, on which frames cost more than the operations in them.
"""

TURN_OPERATIONS = 512
"""A turn takes no further event after this many operations. A node is unresponsive during a turn,
its peers suspect it after 200 ms, and larger turns would save little per operation.
"""

STARVED_SHARE = 0.4
TURN_GAP_MS_MOST = 40.0
"""If a node waits for a CPU for more than this share of its time, it spaces its turns up to this
far apart. A lower share would reduce the throughput of a few unpipelined callers.
"""
TURN_GAP_SHARE = 0.2
"""The largest gap between turns as a share of `failover_ms`, so that peers do not suspect the
node.
"""

SCAN_BYTES = 1 << 20
"""A scan of the store ends after this many bytes, because it blocks the event loop. A thousand
large values would take seconds and a lot of memory.
"""

SLICE_KEYS, SLICE_BUSY, SLICE_STEP = 2_048, 256, 512
"""The most records that an owner examines for one request of a client's scan: normally, while it
serves other clients, and in one turn (which takes a millisecond or two).
"""
SLICE_BYTES = 1 << 18
"""The most bytes of records that a page requests at a time, unless a single record is larger."""
SLICES_MAX = 256
"""The most slices that a node reads concurrently. It refuses more, and another owner is tried."""
SLICES_AT_ONCE = 64
"""The most partitions that a scan requests at once when its range turns out to be sparse."""

PAGES_MAX = 64
"""The most scan pages that a node coordinates at once. Further clients are told to retry."""
PAGE_KEYS, PAGE_KEYS_BUSY = 2_048, 128
"""The most keys in a page, normally and while other clients are served. A large page also keeps its
client's CPU busy for long.
"""
PAGE_BYTES = 1 << 20
"""A page ends once it holds this many bytes."""
PAGE_US = 500_000
"""A page ends after this time, even if it is not full, and returns a cursor."""
PAGE_REST_TIMES, PAGE_REST_US = 2, 12_000
"""While clients are served, a long scan pauses between steps for this multiple of a step's
duration, up to this limit. A very slow step mostly reflects network delay.
"""
PAGE_READS = 16
"""The most concurrent quorum reads that scans issue for keys on which the owners disagree."""

COLD_READERS = 4
"""The number of threads that read records from disk. More threads would mostly contend."""

AHEAD_MAX = 4 * COLD_READERS
"""The most precomputed results for large values that can wait for their turn."""

TURN_BYTES = 4 << 20
"""The most bytes of records that a turn reads (about 20 ms), unless a single record is larger."""

COLD_KEYS_MAX = 4_096
"""A node stops reading from its peers while this many records are being read from disk."""

WARM_KEYS = 32_768
"""The number of recently used keys, including repeats, that a node remembers. It prefetches them at
its next start, and each loads a block of 4 KiB.
"""
WARM_STEP = 8
"""One in this many keys of a turn is sampled for that list."""

WARM_KEY_BYTES_MAX = 256
"""Longer keys are not sampled, because they would take too much memory."""

INBOX_EVENTS_MAX = 256
"""While more events are queued, a node reads nothing from its peers, not even heartbeats, so they
route around it. This happens only if the store has stalled for a long time.
"""

OVERLOADED_RETRY_MS = 20
"""The retry delay that a client is given when it reaches a concurrency limit."""

SILENT_MS = 100
"""How long an operation waits if only suspected nodes remain. Another coordinator may do better."""

SERVED_US = 1_000_000
"""A node counts as idle this long after the last client request. Background work then speeds up."""

UPKEEP_US = 8_000
"""The interval at which turns that carry client operations also run the background timers."""

REST_TIMES = 3
REST_US_MAX = 1_000_000
"""While clients are served, background work pauses for this multiple of the time that it worked, up
to this limit.
"""

CLIENT_TIMEOUT_MS_MAX = 600_000
"""Timeouts above ten minutes are capped, not refused."""

EXPIRES_MS_MAX = (1 << 64) - 1
"""The latest expiry that the record format can hold. Later ones are reduced to it."""

MIN_FREE_BYTES = 512 << 20
"""The default free space reserve. A compaction can write hundreds of megabytes before it frees
any.
"""

TRANSFER_WINDOW_BYTES = 256 << 20
"""A node receives several partitions at once while they total at most this size. An empty cluster
then grows within three epochs, and a large one has few partitions in transition.
"""
TRANSFER_ROOM = 1.3
"""A partition starts to move only if this multiple of its size is free, to allow for compaction."""
TRANSFER_BYTES_PER_S, TRANSFER_BUSY_BYTES_PER_S = 27_000_000, 5_000_000
"""A node's streaming rate when idle and while serving clients, as estimated in plans."""

EPOCH_US = 500_000
"""Rebalancing steps that become due within this time are combined into one epoch."""
STEP_LATE_US = 10_000_000
"""If the first member in line has not taken a due step after this time, another member does."""

NODES_MAX = 1_000
"""The most members of a cluster. Every member keeps a connection to every other."""

KEYSPACES_MAX = 1_024
"""The most keyspaces of a cluster. Every node and client holds all of them in its topology."""

DROPPED_MAX = 1_024
"""The most dropped keyspaces that a topology lists. The data of earlier ones is long gone."""

CHANGES_KNOWN = 64
"""The number of recent change ids that a topology lists, so that a retry is applied only once."""

SUMMED_MAX = 64
"""The number of most recently compared collections whose chunk digests a node keeps."""
RUNS_MAX = 65_536
"""The most chunks of one collection. Beyond about 130 million records, the last chunk takes the
rest.
"""
