"""The client's limits on memory, message sizes and waiting.

At a limit the client either raises a specific error at once or waits for a bounded time, so nothing
grows without limit. Nodes have limits of their own, which are set in cluster.toml.
"""

from __future__ import annotations

from dataclasses import dataclass

MIB = 1 << 20

KEY_BYTES = 4096
"""The maximum length of a key in bytes, which is fixed by the protocol."""
KEYSPACE_BYTES = 255
"""The maximum length of a keyspace name in a request. The nodes have a lower limit."""
VALUE_BYTES = 40 * MIB
"""The largest value that fits in a message. The nodes' limit is lower (1 MiB by default)."""
TIMEOUT_S = 3600.0
"""The maximum timeout of a call, in seconds. Longer timeouts are reduced to it."""
TTL_S = 3.2e9
"""The maximum TTL in seconds, about a century."""
PAGE_ITEMS = 10_000
"""The maximum size of a `page`."""
RECORD_ID_BYTES = 1024
"""The maximum length of the id of a table's record."""
TABLE_INDEXES = 32
"""The maximum number of indexes of a table."""
INDEX_VALUES = 1_000
"""The maximum number of values that a record has in one index."""
INDEX_ORDER_BYTES = 1024
"""The maximum length of a text by which an index is ordered."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """The limits and timing parameters of one client, for its `bounds` argument.

    Sizes are in bytes, and times in the unit at the end of the name.

    Attributes:
        large_bytes: The largest value that a read assembles from its parts. Use `get_pieces` for
            larger ones.
        operations_in_flight: The maximum number of outstanding operations. Further ones raise
            `Overloaded` at once.
        bytes_in_flight: The maximum size of the keys and values of outstanding operations. Further
            operations raise `Overloaded` at once.
        queue_ms: While operations have been waiting this long to be sent, new ones raise
            `Overloaded` at once instead of timing out later. Keep it well below the timeouts.
        batch_in_flight: The maximum number of outstanding operations of all batch calls together.
            The remaining operations wait.
        batch_bytes_in_flight: The same limit in bytes, including the expected size of the
            responses.
        batch_part_bytes: A batch consumes its input in parts of this size, or of `batch_in_flight`
            operations if that is less.
        batch_parts: The maximum number of unfinished parts of a batch. With more, a slow key delays
            later keys less, but the batch needs more memory.
        postponed_times: The timeout of a batch operation does not run while the nodes are too busy
            to accept it. After this multiple of the timeout, it fails with `Overloaded`.
        batch_unseen: The maximum number of outstanding gets of a batch until the first response
            shows how large the values are. More make the first batch faster, but need more memory
            if values are large.
        frame_operations: The maximum number of operations in one message.
        company_operations: An operation joins a message that is about to be sent to another replica
            of its key, if that message has fewer operations than this. Higher values give fewer and
            larger messages, and concentrate bursts on one coordinator. With 0, operations always go
            to the first replica.
        frame_bytes: The maximum size of the keys and values in one message. A larger operation is
            sent alone.
        last_attempt_ms: A put that certainly had no effect is not retried this close to its
            deadline, because a late response would only make its outcome uncertain.
        bulk_bytes: Operations larger than this use a separate stream, so that they never delay
            small ones.
        flush_ms: How long an operation may wait to share a message with others. Higher values give
            larger messages and higher latency.
        flush_share: The wait grows to this fraction of the node's current latency, if that is
            longer. High latency means that the machines are busy, so larger messages pay off.
        flush_most_ms: The upper limit of the wait that `flush_share` gives.
        silence_ms: A node with outstanding requests is suspected if it sends nothing for this long.
            A call on a typed key leaves such a node after twice this time, if it can be repeated.
        reset_ms: The connection to a suspected node is reopened after this long without a response.
        remote_silence_ms: The minimum of `silence_ms` and `probe_ms` for a node in another region.
        remote_reset_ms: The minimum of `reset_ms` for a node in another region.
        probe_ms: The interval between probes of a suspected node, and the timeout of each probe.
        quiet_ms: An idle connection is probed after this long without incoming data, and is
            reopened if the probe gets no response.
        tick_ms: The interval between checks for slow and unresponsive nodes while operations are
            outstanding. While all nodes respond slowly, it grows up to a third of `silence_ms`.
        reconnect_first_ms: The initial backoff between attempts to reconnect.
        reconnect_most_ms: The maximum backoff between attempts to reconnect.
        nobody_ms: While no node is usable, each operation checks for one at this interval. Higher
            values mean less work during an outage and slower recovery after it.
        outage_ms: A read or a scan fails before its timeout once it has waited this long, and the
            nodes still report that its quorum is unreachable. With 0, it waits for its timeout.
        retry_first_ms: The first retry waits a random time up to this. The limit doubles with each
            retry.
        retry_most_ms: The maximum of that limit.
        avoid_ms: A node that could not reach enough replicas of a partition is tried last for that
            partition for this long. Higher values mean fewer refusals during a long network
            partition, and slightly uneven load after it.
        retry_share: The retry budget: retries after a refusal, as a fraction of all operations.
            Higher values add load to a busy cluster.
        retry_burst: The number of unused retries that the budget can accumulate.
        retry_scarce_ms: Once the retry budget is exhausted, `Overloaded` is raised at once and
            other retries wait at least this long. The wait grows with each retry, up to five times
            this value.
        hedge_share: The fraction of operations that may also be sent to a second node because the
            first is unusually slow. Higher values shorten tail latency and add load. 0 disables
            hedging.
        hedge_burst: The number of unused hedges that can accumulate.
        hedge_least_ms: The minimum time before an operation is hedged.
        hedge_rest_ms: Hedging pauses for this long after a node reports overload.
        skew_ms: How far a timestamp may be ahead of the nodes' clocks; later ones are ignored. If
            the cluster sets `max_skew_ms`, the client uses that instead.
        time_ms: A node's report of its wall clock is used for one to two times this long. Lower
            values follow a clock that was set back sooner; higher values make a delayed response
            matter less.
        seed_stagger_ms: If a seed has not responded after this long, the next seed is tried in
            parallel.
        failover_ms: A client with `failover` leaves a region that has had no quorum for this long.
        failover_check_ms: The pause between its checks of the regions, during failures or while it
            is away from its own region.
        failback_ms: It returns once its own region has been healthy for this long.
        failback_lag_ms: It returns only if its own region is less than this far behind.
        session_keys: The number of keys whose contexts a session remembers individually.
        session_pairs: The maximum number of (partition, actor) pairs in a session's watermark,
            which summarises older keys.
        session_partition_pairs: The same limit for one partition, which bounds the context that one
            read carries.
        session_token_bytes: The maximum uncompressed size of an exported session.
        converge_first_ms: The first pause between the polls of `wait_converged`. It doubles after
            each poll.
        converge_most_ms: The longest pause between those polls, and the interval at which
            `wait_converged` triggers handoff and anti-entropy.
        conflicts: The maximum number of conflicts that `conflicts` requests from a node.
        acks_remembered: The size of the cache that maps sets of acknowledging nodes to their ids.
    """

    large_bytes: int = 256 * MIB
    operations_in_flight: int = 32_768
    bytes_in_flight: int = 256 * MIB
    queue_ms: float = 1_000.0
    batch_in_flight: int = 1_024
    batch_bytes_in_flight: int = 16 * MIB
    batch_part_bytes: int = 4 * MIB
    batch_parts: int = 8
    postponed_times: float = 12.0
    batch_unseen: int = 64
    frame_operations: int = 512
    company_operations: int = 256
    frame_bytes: int = MIB
    last_attempt_ms: float = 20.0
    bulk_bytes: int = 64 << 10
    flush_ms: float = 4.0
    flush_share: float = 0.5
    flush_most_ms: float = 25.0
    silence_ms: float = 200.0
    reset_ms: float = 2_000.0
    remote_silence_ms: float = 1_000.0
    remote_reset_ms: float = 5_000.0
    probe_ms: float = 250.0
    quiet_ms: float = 60_000.0
    tick_ms: float = 10.0
    reconnect_first_ms: float = 50.0
    reconnect_most_ms: float = 200.0
    nobody_ms: float = 25.0
    outage_ms: float = 0.0
    retry_first_ms: float = 5.0
    retry_most_ms: float = 200.0
    avoid_ms: float = 10_000.0
    retry_share: float = 0.1
    retry_burst: float = 100.0
    retry_scarce_ms: float = 400.0
    hedge_share: float = 0.05
    hedge_burst: float = 10.0
    hedge_least_ms: float = 20.0
    hedge_rest_ms: float = 1_000.0
    skew_ms: float = 60_000.0
    time_ms: float = 10_000.0
    seed_stagger_ms: float = 50.0
    failover_ms: float = 5_000.0
    failover_check_ms: float = 1_000.0
    failback_ms: float = 30_000.0
    failback_lag_ms: float = 60_000.0
    session_keys: int = 10_000
    session_pairs: int = 65_536
    session_partition_pairs: int = 256
    session_token_bytes: int = 64 * MIB
    converge_first_ms: float = 50.0
    converge_most_ms: float = 1_000.0
    conflicts: int = 10_000
    acks_remembered: int = 4_096


BOUNDS = Bounds()
