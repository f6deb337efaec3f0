"""A rate limiter through the Redis protocol, which creates a counter for each user and minute.

`python -m tests.soak "rate limiter"` creates 200 counters a second for 25 minutes on three nodes
with default settings. The number of records must stop growing. CI runs the same load for a few
seconds.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from statistics import mean

import pytest

from tests.support.clients.resp import RespClient
from tests.support.measurements import report_measurements
from tests.support.scale import lasting, scaled, soak_bound

pytestmark = pytest.mark.slow

RATE = scaled(20, soak=200)
"""The number of new counters per second."""
WINDOW_S = 60
BATCHES_PER_S = 2
SAMPLE_EVERY_S = scaled(1, soak=5)
FULL_S = 1_500
LEVEL_FROM_S = 900
"""The time by which the number of records must have reached its final level."""


def limit(connection, users, window):
    """Count a request of each user, as a rate limiter does. Return the unexpected replies.

    Every fourth user makes a second request, which must find the first one counted.
    """
    commands, expected = [], []
    for user in users:
        key = f"rate:{user}:{window}"
        commands += [("INCR", key), ("EXPIRE", key, WINDOW_S)]
        expected += [1, 1]
        if user % 4 == 0:
            commands.append(("INCR", key))
            expected.append(2)
    replies = zip(commands, connection.pipeline(commands), expected, strict=True)
    return [(command, reply) for command, reply, wanted in replies if reply != wanted]


def run_load(nodes, connections, seconds):
    """Create RATE counters a second, through each node in turn.

    Returns the unexpected replies, and samples of (seconds, the most records on any node).
    """
    unexpected, samples, size = [], [], RATE // BATCHES_PER_S
    began = time.monotonic()
    for batch in range(seconds * BATCHES_PER_S):
        time.sleep(max(0, began + batch / BATCHES_PER_S - time.monotonic()))
        window, within = divmod(batch, WINDOW_S * BATCHES_PER_S)
        users = range(within * size, (within + 1) * size)
        unexpected += limit(connections[batch % len(connections)], users, window)
        if (batch + 1) % (SAMPLE_EVERY_S * BATCHES_PER_S) == 0:
            records = max(nodes.metric(name, "records") for name in nodes.ids)
            samples.append((time.monotonic() - began, round(records)))
    return unexpected, samples


@pytest.mark.timeout(3_000)
def test_rate_limiter_reaches_a_constant_number_of_records(cluster):
    nodes, seconds = cluster(3), lasting(2, soak_s=FULL_S)
    with ExitStack() as stack:
        connections = [stack.enter_context(RespClient(each)) for each in nodes.local.addresses]
        unexpected, samples = run_load(nodes, connections, seconds)
    took_s = samples[-1][0]
    report_measurements(
        "rate limiter",
        counters=RATE * seconds,
        per_second=round(RATE * seconds / took_s),
        unexpected_replies=len(unexpected),
        records_by_minute=[*{int(at_s // 60): records for at_s, records in samples}.values()],
    )
    assert unexpected[:10] == []
    soak_bound("new counters per second", RATE * seconds / took_s, at_least=0.97 * RATE)
    if seconds >= FULL_S:
        level = [records for at_s, records in samples if at_s >= LEVEL_FROM_S]
        earlier, later = mean(level[: len(level) // 2]), mean(level[len(level) // 2 :])
        # If nothing were removed, the later mean would be 1.29 times the earlier one.
        soak_bound("records in the last five minutes", later, at_most=1.05 * earlier)
        soak_bound("records", max(level), at_most=RATE * LEVEL_FROM_S)
