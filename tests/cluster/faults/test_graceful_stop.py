"""A rolling restart gives a stock gRPC client, which has no retry policy, no error."""

from __future__ import annotations

import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvproto import kv_pb2 as pb
from kvproto.kv_pb2_grpc import KVStub
from tests.support.processes.nodes import until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

SIZES = (10, 10, 900_000, 900_000)
"""The value size of each caller. The large ones exceed gRPC's windows and its retry buffer."""


@pytest.mark.parametrize("policy", long_except(["pick_first", "round_robin"], "round_robin"))
def test_a_rolling_restart_fails_no_call(cluster, policy):
    nodes = cluster(settings="\n[limits]\ndrain_ms = 60000\n")
    target = "ipv4:" + ",".join(nodes.node(name).address for name in nodes.ids)
    options = [("grpc.lb_policy_name", policy), ("grpc.max_reconnect_backoff_ms", 100)]
    is_done, errors, rounds = threading.Event(), [], Counter()

    def work(stub, caller):
        for number in itertools.takewhile(lambda _: not is_done.is_set(), itertools.count()):
            key, value = b"%d" % caller, bytes([number % 256]) * SIZES[caller]
            try:
                stub.Put(pb.PutRequest(key=key, value=value), timeout=30)
                assert stub.Get(pb.GetRequest(key=key), timeout=30).value == value
            except grpc.RpcError as error:
                errors.append((caller, error.code(), error.details()))
            rounds[caller] += 1

    def await_calls():
        before = rounds.copy()
        until(lambda: all(rounds[each] > before[each] + 2 for each in range(len(SIZES))))

    with grpc.insecure_channel(target, options) as channel, ThreadPoolExecutor(len(SIZES)) as pool:
        callers = [pool.submit(work, KVStub(channel), each) for each in range(len(SIZES))]
        try:
            for name in nodes.ids:
                await_calls()
                nodes.stop(name)
                nodes.start(name)
                nodes.wait_linked()
            await_calls()
        finally:
            is_done.set()
        for caller in callers:
            caller.result()
    assert errors == []


def test_a_health_watch_sees_the_stop_and_does_not_delay_it(cluster):
    nodes = cluster(1, settings="\n[limits]\ndrain_ms = 600000\n")
    with nodes.channel("n1") as channel:
        watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        until(lambda: next(watch).status == health_pb2.HealthCheckResponse.SERVING)
        nodes.stop("n1")
        assert next(watch).status == health_pb2.HealthCheckResponse.NOT_SERVING
        assert watch.code() is grpc.StatusCode.UNAVAILABLE
