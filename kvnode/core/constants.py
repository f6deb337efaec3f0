"""Every bound of a node that nobody may set, in one place: each is part of a format, or of what the
store means.

Those that an operator may set are in kvnode.core.settings. A queue, map or buffer that takes its
size from anywhere else is a bug (docs/internals/testing.md, invariant 9). Test:
tests/unit/core/test_constants.py.
"""

from __future__ import annotations

KEY_BYTES_MAX = 4_096
"""A key, partition part and sort part together."""

KEYSPACE_NAME_BYTES_MAX = 64
WRITE_ID_BYTES = 16

USERS_MAX, RIGHTS_MAX = 1_000, 64
"""Of a cluster, and of one of them: all nodes keep and tell them with the topology."""

CONTEXT_ENTRIES_MAX = 512
"""(actor, counter) pairs in one context, one for each life that has written: the youngest."""

WRITER_DOTS_MAX = 16
"""Of one actor, in what a writer beside siblings is told that it has seen: its latest writes."""

SIBLINGS_MAX = 128
"""Survivors of one key. Only explicit contexts that never cover anything come near it."""

RECORD_BYTES_MAX = 32 << 20
"""Values of all siblings together: a record travels whole, in one message."""

SIBLINGS_KEPT, SIBLINGS_KEPT_BYTES = 8, 16 << 20
"""What an owner keeps of a key as it takes one more write: see
kvnode.core.replica.sibling_limit."""

COUNTER_WRITERS_MAX = 4_096
"""Writers that a counter knows by themselves, 24 bytes each; past it a new one is refused."""
COUNTER_WRITERS_KEPT = 256
"""Where a counter has more, those that are gone are folded into one sum."""
COUNTER_WRITER_MS = 24 * 3_600_000
"""How long after its birth a writer may count. Clients take another name long before."""
COUNTER_GONE_MS = 3 * COUNTER_WRITER_MS
"""How long after its birth it may be folded. What nodes that were away all that time bring of it
is not counted any more."""

VOTES_MAX = 1_024
WATERMARK_ENTRIES_MAX = 512

SEEN_INTERVALS_MAX = 64
"""Exchanges of counters above a floor. Forgetting one is safe: the floor waits for an exchange."""

TREE_RING = 8_192
"""Entries in the ring of the hash trees' changes: one a turn. A tree's snapshot (at most 8 KiB) is
written once in half a ring, so a longer ring writes less and takes longer to load at a start."""
TREE_STEP = 64
"""Changes for which a turn takes one more place of that ring: so its bytes are bounded."""

DAMAGED_KEYS_MAX = 4_096
"""Damaged keys that are remembered; the next scrub finds what is forgotten."""

DISPUTED_KEYS_MAX = 1_024
"""Disputed keys that are remembered; more are noticed again by the next exchange or read."""

OWN_WRITES_MAX = 65_536
"""Keys of which a stand-in remembers what it wrote itself. Past it, contexts get longer."""

SETTLING_KEYS_MAX = 4_096
"""Conflicts that a node watches at a time until they may be settled; others come after them."""

LOGGED_NAMES_MAX = 4_096
"""Names of logged entries that a node remembers, so that one that is logged again counts once."""

LOGGED_MS_LEAST = 3_600_000
"""No entry of the conflict log goes sooner, however little room there is."""

LOG_HANDOFF_ENTRIES = 128
"""Entries of its conflict log that a leaving member reads, and sends, at a time."""

CALLS_PENDING_MAX = 16_384
"""Unary calls that gRPC holds until the node takes them, 13 KB each; past it gRPC cancels them."""

CORE_WILL_DO_BYTES = 4_096
"""Of a record larger than this, a coordinator that holds a copy asks other owners for the core
alone, which says whether theirs is equal. Below, what a second question may cost is worth more."""

FRAME_OPERATIONS_MAX = 4_096
"""Operations in one frame that a node accepts; its own frames hold at most `frame_operations`."""

FLUSH_SHARE = 0.5
FLUSH_MS_MOST = 25.0
"""Company is worth waiting for this share of what an answer takes just now, and no longer than so
long: where answers are late the machine is busy, and messages cost it more than operations."""

TURN_OPERATIONS = 512
"""After so many a turn takes no further event: during a turn a node neither hears nor speaks, and
one that is silent for 200 ms is given up. More would hardly be cheaper for each."""

STARVED_SHARE = 0.4
TURN_GAP_MS_MOST = 40.0
"""A node that waits for a processor for more than this share of its time has its turns further
apart, up to so far. With a lower share, a few callers who each wait for their answer get fewer."""
TURN_GAP_SHARE = 0.2
"""Of `failover_ms` that gap is at most: else peers would take the node for silent."""

SCAN_BYTES = 1 << 20
"""A scan of the store ends once its pairs hold so much: the event loop does nothing else meanwhile,
and a thousand large values would take seconds, and as much memory."""

SLICE_KEYS, SLICE_BUSY, SLICE_STEP = 2_048, 256, 512
"""Records that an owner looks at for one question of a client's listing, while other clients are
served, and in one turn: that takes it a millisecond or two."""
SLICE_BYTES = 1 << 18
"""Of records that one page asks for at a time, unless a single one is larger."""
SLICES_MAX = 256
"""Slices that a node is reading for others; past it one is refused, and asked of another."""
SLICES_AT_ONCE = 64
"""Of a range that turns out to be empty so many partitions are asked for at a time."""

PAGES_MAX = 64
"""Pages of listings that a node makes at a time; past it clients are to come again."""
PAGE_KEYS, PAGE_KEYS_BUSY = 2_048, 128
"""What a page holds at most, whatever is asked for; and of how many keys on it ends while other
clients are served: its own client would take a processor for long with more at a time."""
PAGE_BYTES = 1 << 20
"""Once it holds so much a page ends."""
PAGE_US = 500_000
"""After so long a page ends where it has come to: its client hears that it goes on."""
PAGE_REST_TIMES, PAGE_REST_US = 2, 12_000
"""Between two steps of a long listing, while clients are served, it rests so many times as long as
a step took, and so long at most: a step that lasts says more of how late messages are."""
PAGE_READS = 16
"""Keys that the pages of a node read one by one at a time, where owners hold different states."""

COLD_READERS = 4
"""Threads that wait for records from the disk: more than these mostly wait for one another."""

AHEAD_MAX = 4 * COLD_READERS
"""Results that threads have worked out of large values, and that wait for their turn."""

TURN_BYTES = 4 << 20
"""Of records that a turn reads, unless a single one is larger: they take it some 20 ms."""

COLD_KEYS_MAX = 4_096
"""While so many records are being read from the disk, a node takes nothing from its peers."""

WARM_KEYS = 32_768
"""Keys, repeated ones included, by which a node knows what is hot. Its next start reads these
records first; each brings a block of 4 KiB into memory."""
WARM_STEP = 8
"""Of the keys of a turn, one in so many counts for that."""

WARM_KEY_BYTES_MAX = 256
"""Longer keys do not count: they would take too much memory."""

INBOX_EVENTS_MAX = 256
"""While more wait for a turn a node reads nothing from its peers, not even heartbeats: they go
around it. Only where the store takes nothing for long do so many come together."""

OVERLOADED_RETRY_MS = 20
"""After how long a client is to come again that met a bound on what may be in progress."""

SILENT_MS = 100
"""How long an operation waits for silent nodes alone: another coordinator may reach others."""

SERVED_US = 1_000_000
"""After a client's last request a node counts as idle: what runs in the background may hurry."""

UPKEEP_US = 8_000
"""Between two looks, in turns that bring clients' operations, at what a node does by the time."""

REST_TIMES = 3
REST_US_MAX = 1_000_000
"""While clients are served, what runs in the background rests so many times as long as it worked,
and no longer than so long."""

CLIENT_TIMEOUT_MS_MAX = 600_000
"""Deadlines beyond ten minutes are capped, not refused."""

EXPIRES_MS_MAX = (1 << 64) - 1
"""The last instant that a record's format can name; later ones count as this."""

MIN_FREE_BYTES = 512 << 20
"""A merge of RocksDB's files may write some hundred megabytes before it removes any."""

TRANSFER_WINDOW_BYTES = 256 << 20
"""Partitions fill together at one node while they hold no more than so much, and one at least: an
empty cluster grows within three epochs, a large one has few partitions in two rows."""
TRANSFER_ROOM = 1.3
"""A partition begins to move where so many times its bytes are free: merges of files need some."""
TRANSFER_BYTES_PER_S, TRANSFER_BUSY_BYTES_PER_S = 27_000_000, 5_000_000
"""What one node takes in while nobody asks anything, and while clients are served: for plans."""

EPOCH_US = 500_000
"""Steps of transfers that are due within this time share an epoch."""
STEP_LATE_US = 10_000_000
"""After so long a step that is due is taken by another member than the first in line."""

NODES_MAX = 1_000
"""Members of a cluster: each keeps a link to every other one."""

KEYSPACES_MAX = 1_024
"""Keyspaces of a cluster: every node and client keeps them all in memory, in every topology."""

DROPPED_MAX = 1_024
"""Dropped keyspaces that a topology names: what is left of earlier ones is long gone."""

CHANGES_KNOWN = 64
"""The latest changes of a topology, by which one that is asked for again is made once."""

SUMMED_MAX = 64
"""Collections of which a node keeps the sums of runs: those that were compared last."""
RUNS_MAX = 65_536
"""Runs of one collection: past some 130 million records the last one has all that follow."""
