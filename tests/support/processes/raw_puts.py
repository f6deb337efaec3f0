"""Sends puts to one node without a client, so that a test can choose their write ids."""

from __future__ import annotations

import os
import time

import grpc

from kvnode.core import constants
from kvproto import kv_pb2
from kvproto.formats.reasons import Reason, decode_reason
from kvproto.policy.counter_writers import first_writer_id
from tests.support.clients import wire
from tests.support.processes.outages import Rig


def channel_to(rig: Rig, node: str) -> grpc.Channel:
    return grpc.insecure_channel(rig.cluster.node(node).address, [("grpc.enable_http_proxy", 0)])


def send_puts(
    rig: Rig, node: str, keys: list[bytes], value: bytes, *, flag: int = 0, write_ids=None
) -> list[kv_pb2.Failure]:
    """Send one frame of puts to one coordinator, without retries. Return the failures."""
    frame = kv_pb2.PipelineRequest(format=1)
    frame.puts.MergeFrom(
        kv_pb2.Puts(
            id=range(1, len(keys) + 1),
            key=keys,
            value=[value] * len(keys),
            write_id=write_ids or [os.urandom(constants.WRITE_ID_BYTES) for _ in keys],
            timestamp=[wire.hlc()] * len(keys),
            timeout_ms=[int(1_000 * 2 * wire.TIMEOUT_S)] * len(keys),
            flags=[flag] * len(keys),
        )
    )
    with channel_to(rig, node) as channel, wire.Stream(channel, "KV/Pipeline") as stream:
        return list(stream.ask(frame, answers=len(keys)).failures)


def count_briefly(rig: Rig, node: str, keys: list[bytes]) -> None:
    """Add 1 to a counter for each entry of `keys`, each time as a new writer that ends soon."""
    life_ms = 1_000
    while keys:
        first = first_writer_id(int(1000 * time.time()) + life_ms)
        ids = [(first + at).to_bytes(8) + (1).to_bytes(8) for at in range(len(keys))]
        failures = send_puts(rig, node, keys, b"1", flag=kv_pb2.PUT_INCREMENT, write_ids=ids)
        reasons = [decode_reason(each.reason) for each in failures]
        assert all(reason is Reason.WRITER_EXPIRED for reason in reasons), failures
        # These writers had ended before they arrived.
        keys, life_ms = [keys[failure.id - 1] for failure in failures], 2 * life_ms
