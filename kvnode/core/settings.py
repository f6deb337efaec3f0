"""The node settings that an operator can change under `[limits]` in cluster.toml.

Limits that cannot be changed are in kvnode.core.constants.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

from kvnode.core.constants import CLIENT_TIMEOUT_MS_MAX, FRAME_OPERATIONS_MAX, MIN_FREE_BYTES

_REMOTE_FRAME_BYTES = 256 << 10
"""The largest frame between regions. A peer responds only to whole frames, so it would seem
unresponsive while a larger one crosses a slow link.
"""


def _limit(default: float, *, unit: str, low: float, high: float, doc: str) -> Any:
    return field(default=default, metadata={"unit": unit, "low": low, "high": high, "doc": doc})


def _choice(*choices: str, doc: str) -> Any:
    """Return a setting that is one of some words, by default the first. Add words at the end."""
    bounds = {"low": min(choices), "high": max(choices)}
    return field(default=choices[0], metadata={"unit": "", "doc": doc, "choices": choices} | bounds)


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """A node's configurable sizes, rates and timeouts: the `[limits]` table of cluster.toml."""

    value_bytes: int = _limit(
        1 << 20,
        unit="bytes",
        low=1,
        high=16 << 20,
        doc="Maximum size of a value, which the replication factor limits further. With a higher "
        "limit, a single operation can occupy memory and connections for longer.",
    )
    timeout_ms: int = _limit(
        5_000,
        unit="ms",
        low=10,
        high=CLIENT_TIMEOUT_MS_MAX,
        doc="Timeout for a request that does not specify one.",
    )
    max_skew_ms: int = _limit(
        60_000,
        unit="ms",
        low=100,
        high=3_600_000,
        doc="Maximum clock skew. A write whose timestamp is further in the future is "
        "refused, and no message advances a node's clock by more. A node whose clock "
        "differs by more than this from the cluster's time stops coordinating "
        "requests. Tombstones are kept for at least this long.",
    )
    repair_wait_ms: int = _limit(
        50,
        unit="ms",
        low=0,
        high=10_000,
        doc="How long a read waits for read repair before it returns. With 0, reads never "
        "wait, and quorum reads are no longer monotonic.",
    )
    widen_after_ms: int = _limit(
        100,
        unit="ms",
        low=1,
        high=60_000,
        doc="Longest delay before a speculative read. A read contacts one more replica when "
        "the others are slower than usual, and at the latest after this time, if "
        "`hedge_share` allows it. A lower value reduces tail latency and adds load.",
    )
    hedge_share: float = _limit(
        0.05,
        unit="share",
        low=0,
        high=1,
        doc="Budget for speculative reads, as a fraction of all reads. A higher value "
        "reduces tail latency and adds load. With 0, reads wait for slow replicas.",
    )
    conflict_wait_ms: int = _limit(
        300,
        unit="ms",
        low=1,
        high=60_000,
        doc="How long a read that finds concurrent versions waits for the remaining replicas "
        "before it returns a provisional result.",
    )
    operations_in_flight: int = _limit(
        65_536,
        unit="operations",
        low=16,
        high=1 << 22,
        doc="Maximum number of operations that a node coordinates at once. Further requests "
        "fail with Overloaded.",
    )
    operations_running: int = _limit(
        1_024,
        unit="operations",
        low=1,
        high=1 << 20,
        doc="The most client operations that a node processes at once; the others wait in a queue. "
        "A node runs fewer if so many would take longer than waiting_target_ms. Throughput does "
        "not improve beyond about 1,000.",
    )
    operations_waiting: int = _limit(
        32_768,
        unit="operations",
        low=0,
        high=1 << 20,
        doc="Size of a node's queue of waiting operations. One client can use half of the "
        "free space. When the queue is full, requests fail immediately with Overloaded.",
    )
    waiting_target_ms: int = _limit(
        500,
        unit="ms",
        low=1,
        high=60_000,
        doc="Target for queueing delay. When the expected delay has exceeded the target for "
        "this long, the node admits only the requests that it can start within the "
        "target. A higher value absorbs larger bursts, but increases latency under "
        "overload. Keep it well below the clients' timeouts.",
    )
    bulk_running: int = _limit(
        16,
        unit="operations",
        low=1,
        high=65_536,
        doc="Number of writes larger than `bulk_bytes` that a node processes at once. While "
        "there are also small operations, it processes one at a time. Up to 64 times as "
        "many can wait. The number is capped so that values of `value_bytes` fill at "
        "most half of `outbox_bytes`.",
    )
    operations_per_client: int = _limit(
        16_384,
        unit="operations",
        low=1,
        high=1 << 20,
        doc="Maximum number of outstanding operations on one client stream. Further requests "
        "from that client fail with Overloaded.",
    )
    client_bytes: int = _limit(
        128 << 20,
        unit="bytes",
        low=4 << 20,
        high=1 << 40,
        doc="Maximum size of the outstanding requests on one client stream. Further requests "
        "from that client fail with Overloaded. The size is counted per frame, and "
        "released as the frame's operations complete.",
    )
    clients_bytes: int = _limit(
        256 << 20,
        unit="bytes",
        low=64 << 20,
        high=1 << 40,
        doc="Memory for the outstanding requests of all clients together. The same amount is "
        "allowed for responses that clients have not read yet. One client can use as "
        "much of each as remains free, and then gets Overloaded; each stream can always "
        "hold one response of any size. Partly received messages have a third budget of "
        "this size, and exceeding it closes a connection.",
    )
    client_beat_ms: int = _limit(
        50,
        unit="ms",
        low=5,
        high=1_000,
        doc="Heartbeat interval towards clients. A client with outstanding requests receives "
        "a frame at least every two intervals. A higher value sends fewer frames, but "
        "above 80 ms clients may consider a busy node dead.",
    )
    client_streams: int = _limit(
        1_024,
        unit="streams",
        low=1,
        high=65_536,
        doc="Maximum number of client Pipeline streams on one node. Further streams are refused.",
    )
    summary_bytes: int = _limit(
        128 << 20,
        unit="bytes",
        low=1 << 20,
        high=1 << 30,
        doc="Memory for the summaries that make sizes and ranks of large typed keys cheap. A size "
        "needs about 1 KiB per key, and ranks about 100 bytes per member. The least recently "
        "used summary is dropped first, and commands scan a key that has none.",
    )
    pop_in_doubt: str = _choice(
        "requeue",
        "drop",
        doc="What happens to an item that was popped from a list if a failure leaves it unknown "
        'whether the client has received it. "requeue" offers it again, so it can be delivered '
        'twice. "drop" removes it, so it can be lost. Use the same value on all nodes.',
    )
    pop_in_doubt_ms: int = _limit(
        30_000,
        unit="ms",
        low=100,
        high=3_600_000,
        doc="How long after an unconfirmed pop `pop_in_doubt` applies, and an interrupted LMOVE is "
        "completed. A reply that takes longer than this can lead to a second delivery.",
    )
    redis_connections: int = _limit(
        10_000,
        unit="connections",
        low=1,
        high=1 << 20,
        doc="Maximum number of Redis connections on one node. Further connections are refused, "
        "as they are when the process is near its limit on open files.",
    )
    multi_key_scripts: bool = _limit(
        default=True,
        unit="",
        low=False,
        high=True,
        doc="Whether Lua scripts and watched Redis transactions may use more than one string "
        "key. Such runs rely on latches, and not on Paxos. If false, they fail with CROSSSLOT.",
    )
    script_ms: int = _limit(
        5_000,
        unit="ms",
        low=10,
        high=600_000,
        doc="Processor time for the Lua code of one script. Including the commands that it calls, "
        "a script may last 60 times as long.",
    )
    script_bytes: int = _limit(
        64 << 20,
        unit="bytes",
        low=4 << 20,
        high=1 << 32,
        doc="Memory for one Lua script, including its arguments, its reply and its garbage.",
    )
    script_workers: int = _limit(
        8,
        unit="processes",
        low=1,
        high=256,
        doc="Number of Lua scripts that a node runs at once, each in a process of its own that "
        "starts when it is needed. Further scripts wait. In a cluster with users, one user can "
        "occupy three quarters of the processes. As many scripts again may be running that have "
        "lasted longer than `script_ms`.",
    )
    outbox_bytes: int = _limit(
        64 << 20,
        unit="bytes",
        low=1 << 20,
        high=1 << 32,
        doc="Size of the send buffer for each peer or client. Above three quarters of it, "
        "reads are refused. When it is full, a peer counts as unreachable for new "
        "operations, and a client's stream is closed.",
    )
    frame_operations: int = _limit(
        1_024,
        unit="operations",
        low=1,
        high=FRAME_OPERATIONS_MAX,
        doc="Maximum number of operations in a frame that this node sends.",
    )
    frame_bytes: int = _limit(
        4 << 20,
        unit="bytes",
        low=64 << 10,
        high=32 << 20,
        doc="Maximum payload of a frame that this node sends. A larger value is sent in a "
        "frame of its own.",
    )
    bulk_bytes: int = _limit(
        64 << 10,
        unit="bytes",
        low=1 << 10,
        high=16 << 20,
        doc="Values larger than this are sent on a separate bulk stream, so that they do not "
        "delay small operations.",
    )
    flush_after_ms: float = _limit(
        4,
        unit="ms",
        low=0,
        high=100,
        doc="How long an operation can wait in a send buffer to be batched with others. If "
        "half of the stream's current response time is longer, that applies instead, up "
        "to 25 ms. The buffer is sent immediately when it holds half of the operations "
        "in flight.",
    )
    heartbeat_ms: int = _limit(
        200,
        unit="ms",
        low=10,
        high=10_000,
        doc="Heartbeat interval towards the nodes of the same group, and those in use. One other "
        "node is probed every three intervals. A lower value detects failures sooner and sends "
        "more frames.",
    )
    silence_ms: int = _limit(
        1_000,
        unit="ms",
        low=50,
        high=60_000,
        doc="A peer that has not responded for this long counts as unreachable. On a "
        "connection that often loses or delays frames, the timeout grows by a factor of "
        "up to 1.75.",
    )
    failover_ms: int = _limit(
        200,
        unit="ms",
        low=10,
        high=60_000,
        doc="Requests are rerouted around a peer that has outstanding requests and has sent "
        "nothing for this long (longer on a connection that is often slow). A node also "
        "routes around itself when its storage stalls for this long. A lower value hides "
        "pauses better, but sends more requests twice.",
    )
    remote_silence_ms: int = _limit(
        5_000,
        unit="ms",
        low=50,
        high=60_000,
        doc="Replaces `silence_ms` for a peer in another region, unless it is lower.",
    )
    remote_failover_ms: int = _limit(
        1_000,
        unit="ms",
        low=10,
        high=60_000,
        doc="Replaces `failover_ms` for a peer in another region, unless it is lower. Keep it "
        "above twice the round trip between the regions.",
    )
    reconnect_ms: int = _limit(
        200,
        unit="ms",
        low=10,
        high=200,
        doc="Maximum delay between attempts to reconnect to a node of the same group. Attempts to "
        "reach other nodes begin at this rate, and slow down.",
    )
    feed_bytes: int = _limit(
        1 << 30,
        unit="bytes",
        low=1,
        high=1 << 44,
        doc="Disk space for this node's journals of the change feed. Beyond it, the oldest "
        "entries are removed before their retention ends, which can expire a slow consumer's "
        "cursor. It is capped at an eighth of the disk or of memory_store_bytes.",
    )
    hint_bytes: int = _limit(
        1 << 30,
        unit="bytes",
        low=0,
        high=1 << 44,
        doc="Disk space for hints that this node stores for unreachable replicas. When it is "
        "full, the node stops acting as a fallback, and anti-entropy repairs the missed "
        "writes. A value of 0 disables hinted handoff. It is capped at an eighth of the disk or "
        "of memory_store_bytes.",
    )
    hint_age_ms: int = _limit(
        10_800_000,
        unit="ms",
        low=1_000,
        high=1 << 40,
        doc="A hint older than this is dropped, once w replicas are confirmed to have the write.",
    )
    hint_rate: int = _limit(
        2_000,
        unit="hints/s",
        low=1,
        high=1_000_000,
        doc="Rate of hint delivery while the node serves clients. An idle node delivers "
        "hints four times as fast.",
    )
    hint_window: int = _limit(
        128,
        unit="hints",
        low=1,
        high=4_096,
        doc="Maximum number of hints in flight to one replica. While the node serves "
        "clients, the limit is a quarter of this.",
    )
    exchange_interval_ms: int = _limit(
        10_000,
        unit="ms",
        low=100,
        high=86_400_000,
        doc="Interval between anti-entropy rounds with each peer. A lower value finds "
        "differences sooner that hints and read repair have missed. Each round sends "
        "about 30 bytes per partition.",
    )
    exchange_grace_ms: int = _limit(
        1_000,
        unit="ms",
        low=0,
        high=60_000,
        doc="How long keys must differ, without changing, before anti-entropy repairs them. "
        "The delay avoids repairing writes that are still in flight. A lower value "
        "converges sooner, but causes more needless repairs under load.",
    )
    cleanup_grace_ms: int = _limit(
        30_000,
        unit="ms",
        low=0,
        high=86_400_000,
        doc="How long a counter's cleanup waits for writes in flight, in addition to twice "
        "`max_skew_ms`. A lower value removes deleted and expired counters sooner, but an "
        "increment that is delayed for longer between nodes can be lost.",
    )
    exchange_keys_per_s: int = _limit(
        2_000,
        unit="keys/s",
        low=1,
        high=1_000_000,
        doc="Rate at which a node repairs keys in the anti-entropy sessions that it starts. "
        "A higher value converges sooner after an outage, but slows down clients in the "
        "meantime.",
    )
    exchange_window: int = _limit(
        128,
        unit="keys",
        low=1,
        high=65_536,
        doc="Number of keys that a node repairs at once in the anti-entropy sessions that it "
        "starts.",
    )
    remote_exchange_keys_per_s: int = _limit(
        2_000,
        unit="keys/s",
        low=1,
        high=1_000_000,
        doc="Like `exchange_keys_per_s`, but a separate budget for peers in other regions. It "
        "limits how fast a region catches up after it was cut off.",
    )
    remote_exchange_window: int = _limit(
        1_024,
        unit="keys",
        low=1,
        high=65_536,
        doc="Like `exchange_window`, but a separate budget for peers in other regions. A node "
        "repairs fewer keys at once if their values are large or the link is congested.",
    )
    transfer_bytes_per_s: int = _limit(
        32 << 20,
        unit="bytes/s",
        low=1 << 10,
        high=1 << 40,
        doc="Maximum rate at which a node receives streamed partitions, when it joins or "
        "after it has lost its disk. While the node serves clients, the actual rate is "
        "much lower.",
    )
    scrub_bytes_per_s: int = _limit(
        1 << 20,
        unit="bytes/s",
        low=0,
        high=1 << 40,
        doc="Rate at which the background scrub reads records to verify their checksums and "
        "disk blocks. A higher value finds corruption sooner and reads the disk more. A "
        "value of 0 disables the scrub.",
    )
    settle_after_ms: int = _limit(
        10_000,
        unit="ms",
        low=100,
        high=86_400_000,
        doc="How long all replicas must agree on a key's concurrent versions before the "
        "conflict is resolved and the losing versions move to the conflict log. Keep it "
        "above the clients' timeouts, because a write that is still in flight could "
        "change which version wins.",
    )
    settle_keys_per_s: int = _limit(
        500,
        unit="keys/s",
        low=1,
        high=1_000_000,
        doc="Rate at which a node examines keys with unresolved concurrent versions; a "
        "quarter of this while it serves clients. A higher value resolves a backlog of "
        "conflicts sooner, but slows down clients in the meantime.",
    )
    settle_window: int = _limit(
        32,
        unit="keys",
        low=1,
        high=1_024,
        doc="Number of write conflicts that a node resolves at once. Each can hold one whole "
        "record in memory for every replica that differs.",
    )
    conflict_log_ms: int = _limit(
        604_800_000,
        unit="ms",
        low=60_000,
        high=1 << 40,
        doc="How long the conflict log keeps a version that lost a conflict. The default is "
        "seven days.",
    )
    conflict_log_bytes: int = _limit(
        256 << 20,
        unit="bytes",
        low=0,
        high=1 << 44,
        doc="Size of a node's conflict log, which keeps the versions that lost write "
        "conflicts. When the log is nearly full, its oldest entries are removed after an "
        "hour. When it is full, the node's keys keep all their concurrent versions, so "
        "nothing is lost. With 0, losing versions are never removed. It is capped at 1/32 of the "
        "disk or of memory_store_bytes.",
    )
    drain_ms: int = _limit(
        5_000,
        unit="ms",
        low=0,
        high=600_000,
        doc="How long a node that is shutting down waits for the operations in flight.",
    )
    periodic_sync_ms: int = _limit(
        200,
        unit="ms",
        low=1,
        high=60_000,
        doc="Interval between syncs of the write-ahead log for keyspaces with durability = "
        '"periodic". A power failure can lose the writes of one interval.',
    )
    explain_bytes: int = _limit(
        1 << 20,
        unit="bytes",
        low=1 << 10,
        high=16 << 20,
        doc="Maximum total size of the sibling values in one response. Further siblings are "
        "listed without their values, unless the client has to merge them.",
    )
    log_bytes: int = _limit(
        16 << 20,
        unit="bytes",
        low=64 << 10,
        high=1 << 32,
        doc="Size at which a node's log file is rotated. Five files are kept.",
    )
    min_free_bytes: int = _limit(
        MIN_FREE_BYTES,
        unit="bytes",
        low=1 << 20,
        high=1 << 44,
        doc="A node refuses puts when its disk has less free space than this, and deletes "
        "when it has less than half as much. Compaction needs the reserve. It is capped "
        "at a quarter of the disk. Both limits rise if compactions can need more than that half.",
    )
    block_cache_bytes: int = _limit(
        64 << 20,
        unit="bytes",
        low=1 << 20,
        high=1 << 40,
        doc="Size of the storage engine's block cache.",
    )
    memory_store_bytes: int = _limit(
        0,
        unit="bytes",
        low=0,
        high=1 << 44,
        doc="If not 0, a node keeps its data in this much memory (at least 1 MiB) instead of on "
        "disk, and loses it when it stops. min_free_bytes then applies to this memory, but "
        "deletes are never refused.",
    )

    @property
    def reserve_bytes(self) -> int:
        """The space that puts and rebalancing must leave free in a node's store."""
        return min(self.min_free_bytes, self.memory_store_bytes // 4 or self.min_free_bytes)

    def between_regions(self) -> Limits:
        """Return the limits that apply to a peer in another region."""
        return replace(
            self,
            silence_ms=max(self.silence_ms, self.remote_silence_ms),
            failover_ms=max(self.failover_ms, self.remote_failover_ms),
            frame_bytes=min(self.frame_bytes, _REMOTE_FRAME_BYTES),
            exchange_keys_per_s=self.remote_exchange_keys_per_s,
            exchange_window=self.remote_exchange_window,
        )

    def overrides(self) -> dict[str, float]:
        """Return the limits that differ from their defaults, by name. A word is given by its
        position among the choices.
        """
        values = ((each, getattr(self, each.name)) for each in fields(self))
        return {
            each.name: each.metadata["choices"].index(value) if each.type == "str" else value
            for each, value in values
            if value != each.default
        }

    @classmethod
    def from_overrides(cls, overrides: Mapping[str, float]) -> Limits:
        """Build the limits from the non-default values that another node reports.

        Unknown names, which come from newer releases, are ignored.
        """
        types: dict[object, type] = {"int": int, "bool": bool}
        values: dict[str, Any] = {
            each.name: types.get(each.type, float)(overrides[each.name])
            for each in fields(cls)
            if each.name in overrides
        }
        for each in fields(cls):
            if each.type == "str" and each.name in values:
                words = dict(enumerate(each.metadata["choices"]))
                values[each.name] = words.get(int(values[each.name]), each.default)
        return cls(**values)
