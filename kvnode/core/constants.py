"""Fixed limits of a node, which are part of a format or of the store's semantics.

The limits that an operator can set are in kvnode.core.settings. Every queue, map and buffer must be
bounded by a constant or a setting.
"""

from __future__ import annotations

KEY_BYTES_MAX = 4_096
"""The maximum length of a key in bytes. For an entry of a collection, the collection's name counts
too.
"""

MEMORY_ENTRY_BYTES = 140
"""The memory of a stored pair beyond its bytes, on a node in memory: two objects and map slots."""

KEYSPACE_NAME_BYTES_MAX = 64
WRITE_ID_BYTES = 16

USERS_MAX, RIGHTS_MAX = 1_000, 64
"""The maximum number of users in a cluster, and of access rights per user. Both are limited because
every node stores them in the topology.
"""

CONTEXT_ENTRIES_MAX = 512
"""The maximum number of (actor, counter) pairs in a causal context. Each start of a node creates a
new actor, and a full context keeps the newest actors.
"""

WRITER_DOTS_MAX = 16
"""When a write leaves siblings in place, the returned context lists version ids (dots) one by one.
This is the maximum number of such dots for one actor.
"""

SIBLINGS_MAX = 128
"""The maximum number of siblings of one key. Only clients that keep writing with a context that
supersedes nothing come near it.
"""

RECORD_BYTES_MAX = 32 << 20
"""The maximum total size in bytes of a key's sibling values. A record must fit into one message."""

SIBLINGS_KEPT, SIBLINGS_KEPT_BYTES = 8, 16 << 20
"""The number of siblings, and their total bytes, that an owner keeps when it accepts a write. Older
siblings move to the conflict log (kvnode.core.replica.sibling_limit).
"""

COUNTER_WRITERS_MAX = 32_768
"""The maximum number of writers (incrementing clients) that one counter tracks separately, at 24
bytes each. Increments from further writers are refused. Ended writers are folded within minutes,
so this only bounds a record's size while the cleanup job cannot run.
"""
COUNTER_WRITERS_KEPT = 8
"""Once this many of a counter's writers have ended, their totals are folded into one sum."""
CRDT_TOMBSTONE_MS = 10_000
"""How much longer than other tombstones a counter's tombstone is kept, in ms. Repairs that still
carry the counter's earlier state time out in the meantime.
"""

VOTES_MAX = 1_024
WATERMARK_ENTRIES_MAX = 512

SEEN_INTERVALS_MAX = 64
"""The maximum number of intervals of out-of-order write counters that a node clock keeps for one
actor. Further ones wait in memory (kvnode.core.replica.clock_overflow).
"""

TREE_RING = 8_192
"""The number of entries in the on-disk ring buffer of hash tree changes; a turn writes one entry.

Each tree's snapshot (at most 8 KiB) is rewritten once per half ring. A longer ring therefore causes
fewer writes, but takes longer to load at startup.
"""
TREE_STEP = 64
"""For every this many hash tree changes in one turn, the ring buffer that stores them advances by
one extra position. This bounds the buffer's size in bytes.
"""

DAMAGED_KEYS_MAX = 4_096
"""The maximum number of damaged keys queued for recovery. Further damaged keys are not queued, and
the next scrub finds them again.
"""

DISPUTED_KEYS_MAX = 1_024
"""The maximum number of keys queued because replicas hold different payloads for one version (a
dispute). Further keys are not queued, and the next exchange or read finds them again.
"""

OWN_WRITES_MAX = 65_536
"""The maximum number of keys for which a fallback node remembers the last write that it
coordinated. Beyond this limit, its writes need longer causal contexts.
"""

SETTLING_KEYS_MAX = 4_096
"""The maximum number of conflicts that a node tracks during the waiting period before it removes
their losing siblings. Further conflicts are handled in a later pass.
"""

LOGGED_NAMES_MAX = 4_096
"""The number of recent conflict log keys that a node remembers, so that an entry which is logged
twice is counted only once.
"""

LOGGED_MS_LEAST = 3_600_000
"""The minimum time in ms for which a conflict log entry is kept, even if the log is full."""

LOG_HANDOFF_ENTRIES = 128
"""The number of conflict log entries that a departing member sends at a time."""

CALLS_PENDING_MAX = 16_384
"""The maximum number of unary calls that gRPC queues for the node, at 13 kB of memory each. gRPC
cancels further calls.
"""

METADATA_ONLY_BYTES = 4_096
"""The record size in bytes above which a read fetches only metadata from the other owners.

This applies if the coordinator holds a replica itself, and works like a digest read: the metadata
shows whether the owners agree. For smaller records, the saving is not worth the risk of a second
request.
"""

FRAME_OPERATIONS_MAX = 4_096
"""The maximum number of operations in an incoming frame (batch of messages). The frames that a node
sends hold at most `frame_operations`.
"""

FLUSH_SHARE = 0.5
FLUSH_MS_MOST = 25.0
"""An outgoing message waits to be batched with others for `FLUSH_SHARE` of the current response
time, but for at most `FLUSH_MS_MOST` ms. Slow responses indicate a busy machine, on which sending a
frame costs more than the operations in it.
"""

TURN_OPERATIONS = 512
"""The number of operations after which a turn (one iteration of the node's loop) accepts no more
events. A node is unresponsive during a turn and its peers suspect it after 200 ms. Larger turns
would also save little per operation.
"""

STARVED_SHARE = 0.4
TURN_GAP_MS_MOST = 40.0
"""If a node spends more than `STARVED_SHARE` of its time waiting for a CPU, it pauses for up to
`TURN_GAP_MS_MOST` ms between turns. A lower threshold would reduce the throughput of clients that
send one request at a time.
"""
TURN_GAP_SHARE = 0.2
"""The longest pause between two turns, as a fraction of `failover_ms`. It is short enough that
peers do not suspect the node.
"""

SCAN_BYTES = 1 << 20
"""A scan of the store ends after this many bytes, because it blocks the event loop. A thousand
large values would take seconds and a lot of memory.
"""

SLICE_KEYS, SLICE_BUSY, SLICE_STEP = 2_048, 256, 512
"""Limits on the records that an owner examines for a client's scan: per request, per request while
it also serves other clients, and per turn (which then takes a millisecond or two).
"""
SLICE_OMITTED = 8_192
"""A slice of a collection passes this many removed entries in addition to those limits."""
SLICE_TREE_CHECK = 256
"""From this many examined records on, the other owners confirm a slice of a keyspace from their
hash trees (kvnode.core.requests.scan.tree_check). A smaller slice is read about as fast.
"""
SLICE_BYTES = 1 << 18
"""The maximum bytes of records that a scan's coordinator requests from owners at a time. A single
larger record is still returned.
"""
SLICES_MAX = 256
"""The maximum number of scan requests (slices) that an owner reads concurrently. It refuses further
requests, and their coordinator tries another owner.
"""
SLICES_AT_ONCE = 64
"""The maximum number of partitions that a scan reads at once when each holds few matching keys."""

PAGES_MAX = 64
"""The most scan pages that a node coordinates at once."""
PAGES_QUEUED_MAX = 4_096
"""The maximum number of scan pages that wait to start. Beyond that, clients must retry.

Each HGETALL in a pipeline is a page, so a single connection can request more than `PAGES_MAX`.
"""
PAGE_KEYS, PAGE_KEYS_BUSY = 2_048, 128
"""The maximum number of keys in one page of a scan: normally, and while the node also serves other
clients. A large page also keeps the receiving client's CPU busy for long.
"""
PAGE_KEYS_SMALL = 128
"""A scan of one collection with a limit of at most this many entries is not throttled.

A command that reads a whole typed key begins with such a page, because most keys fit into it.
"""
PAGE_BYTES = 1 << 20
"""A page of a scan's results ends once it holds this many bytes."""
PAGE_US = 500_000
"""After this many microseconds, a page of a scan is returned with a cursor, even if it is not
full. It first finishes its current step.
"""
PAGE_REST_TIMES, PAGE_REST_US = 2, 12_000
"""While the node serves other clients, a long scan pauses after each step for `PAGE_REST_TIMES`
times the step's duration, but for at most `PAGE_REST_US` microseconds. The cap exists because a
very slow step mostly reflects network delay, not load.
"""
PAGE_READS, PAGE_READS_SLOW = 16, 512
"""The most concurrent quorum reads that a node's scans issue for keys on which the owners disagree:
normally, and over slow links. Each page may have one read in flight regardless.
"""
PAGE_SLOW_US = 50_000
"""A scan's step or quorum read that takes this long is assumed to be waiting for a slow link."""
PAGE_DIFFERENCES = 16
"""If the owners disagree on more entries of a collection than this, a scan tries other owners."""

COLD_READERS = 4
"""The number of threads that read records from disk. More threads would mostly contend."""

TURN_BYTES = 4 << 20
"""The maximum bytes of records that one turn (iteration of the node's loop) reads, which takes
about 20 ms. A single larger record is still read.
"""

COLD_KEYS_MAX = 4_096
"""A node stops receiving messages from its peers while this many records are being read from
disk.
"""

WARM_KEYS = 32_768
"""The number of recently used keys, including repeats, that a node remembers to warm its cache. It
prefetches them at its next start, and each key loads a block of 4 KiB.
"""
WARM_STEP = 8
"""Of the keys that a turn reads, one in this many is remembered for warming the cache after a
restart.
"""

WARM_KEY_BYTES_MAX = 256
"""The length in bytes of the longest key that is remembered for warming the cache. Longer keys
would take too much memory.
"""

INBOX_EVENTS_MAX = 256
"""While more than this many events are queued, a node reads nothing from its peers, not even
heartbeats, so the peers route around it. This happens only if the store has stalled for long.
"""

OVERLOADED_RETRY_MS = 20
"""The delay in ms after which a client should retry a request that a concurrency limit refused."""

SILENT_MS = 100
"""How many ms an operation waits if only suspected (unresponsive) nodes could complete its quorum.
It then fails, because the client may succeed through another coordinator.
"""

WEAK_WAIT_US = 1_000_000
"""How many microseconds a request waits for healthy nodes although weak responses could complete
its quorum. It waits for at most half of its timeout.
"""

SERVED_US = 1_000_000
"""A node counts as idle this many microseconds after its last client request."""
RESERVED_US = 15_000
"""Each request of a client throttles bulk work for this many microseconds, so about 70 requests a
second throttle it all the time. This far exceeds a request's cost, because the aim is its latency.
"""

SERVICE_DELAY_US = 8_000
"""When a client's operation leaves work for the background services, such as a hint or a conflict,
they run after at most this many microseconds.
"""

REST_TIMES = 3
REST_US_MAX = 1_000_000
"""While the node serves clients, a background task pauses after each step for `REST_TIMES` times
the step's duration, but for at most `REST_US_MAX` microseconds.
"""

CLIENT_TIMEOUT_MS_MAX = 600_000
"""The longest timeout of a client request: ten minutes. A longer one is capped, not refused."""

EXPIRES_MS_MAX = (1 << 64) - 1
"""The latest expiry time, in ms since 1970, that the record format can hold. Later times are
reduced to it.
"""

MIN_FREE_BYTES = 512 << 20
"""The default number of bytes that a node keeps free on its disk. A compaction can write hundreds
of megabytes before it frees any space.
"""

TRANSFER_WINDOW_BYTES = 256 << 20
"""During rebalancing, a node receives several partitions at once as long as they total at most this
many bytes. An empty cluster therefore moves all its partitions together, and a cluster with much
data has few partitions in transition at a time.
"""
TRANSFER_ROOM = 1.3
"""A partition starts to move only if the receiving node has this multiple of the partition's size
free on its disk, to allow for compaction.
"""
TRANSFER_BYTES_PER_S, TRANSFER_BUSY_BYTES_PER_S = 27_000_000, 5_000_000
"""The streaming rates, in bytes per second, that rebalancing plans assume to estimate durations:
for an idle node, and for a node that serves clients.
"""

EPOCH_US = 500_000
"""Rebalancing steps that become due within this many microseconds are combined into one topology
change (epoch).
"""
STEP_LATE_US = 10_000_000
"""If the member that should propose a due rebalancing step has not done so after this many
microseconds, the next member proposes it.
"""

NODES_MAX = 1_000
"""The most members of a cluster. Every member keeps a connection to every other."""

KEYSPACES_MAX = 1_024
"""The most keyspaces of a cluster. Every node and client holds all of them in its topology."""

DEPARTED_MAX = 64
"""The most journal ends of former members that a topology lists. For a cursor of the change feed,
an earlier departure counts as a lost journal.
"""
DROPPED_MAX = 1_024
"""The maximum number of dropped keyspaces that a topology lists. Older drops are forgotten, because
their data was removed long ago.
"""

CHANGES_KNOWN = 64
"""The number of recent topology changes whose ids the topology lists, so that a retried change is
applied only once.
"""

SUMMED_MAX = 64
"""The number of collections for which a node caches chunk digests (hashes of key ranges for
anti-entropy). It keeps the most recently compared ones.
"""
RUNS_MAX = 65_536
"""The maximum number of chunks into which anti-entropy divides one collection for hashing. If a
collection has more than about 130 million records, the last chunk holds all the rest.
"""

LOSS_ADVICE = (
    "Restore the keys with `kvnode restore DIR --missing`, or accept the loss with `kvnode recover`"
)
"""What failed reads and the status say about keys that all replicas have lost."""
