"""After all clocks step back, a write that would lose to a stored timestamp is refused."""

import pytest

from kvnode.core.keys import members_of
from kvnode.core.messages.events import ErrorCode, Outcome, PeerClock, PutResult
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterBase, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from tests.support.core.cluster import WALL_MS, Cluster
from tests.unit.core.builders import KEY

HOUR_MS = 3_600_000
MEMBER = members_of(KEY)[0] + b"hfield"
WRITES = {"put": Put(b"new"), "delete": Delete(), "touch": Touch(WALL_MS + HOUR_MS)}


class SteppingCluster(Cluster):
    offset_ms = 0

    @property
    def wall_ms(self):
        return super().wall_ms + self.offset_ms

    def set_clocks(self, offset_ms):
        self.offset_ms = offset_ms
        for here in self.running:
            peers = [each for each in self.running if each != here]
            self.turn(here, *(PeerClock(each, self.wall_ms, self.now) for each in peers))

    def write(self, operation, key=KEY):
        return self.run(self.write_request(operation, key))


def create_hash(at_ms):
    header = Header().create(KeyType.HASH, timestamp(at_ms), at_ms)
    return Join.of(COUNTER, CounterState(header=header))


STATES = {
    "string": {KEY: Put(b"1")},
    "counter": {
        KEY: Join.of(COUNTER, CounterState(CounterBase(timestamp(WALL_MS), bytes(16), b"1")))
    },
    "new hash": {KEY: create_hash(WALL_MS)},
    "old hash with a new field": {KEY: create_hash(WALL_MS - 2 * HOUR_MS), MEMBER: Put(b"1")},
}


@pytest.mark.parametrize(
    ("state", "write"),
    [
        (state, write)
        for state in STATES
        for write in WRITES
        if state != "string" or write == "touch"
    ],
)
def test_write_is_refused_until_the_clocks_reach_the_stored_timestamp(state, write):
    cluster = SteppingCluster(3)
    for key, operation in STATES[state].items():
        cluster.write(operation, key)
    before = cluster.get(KEY, with_header=True)
    cluster.set_clocks(-HOUR_MS)
    refusal = cluster.write(WRITES[write])
    assert (refusal.code, refusal.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    assert cluster.get(KEY, with_header=True).context == before.context
    cluster.set_clocks(1)
    assert type(cluster.write(WRITES[write])) is PutResult
    after = cluster.get(KEY, with_header=True)
    assert (after.value, after.expires_ms) != (before.value, before.expires_ms)


def test_hash_that_was_written_after_the_step_can_be_deleted():
    cluster = SteppingCluster(3)
    cluster.write(Delete(), MEMBER + b"2")
    cluster.set_clocks(-HOUR_MS)
    cluster.write(create_hash(cluster.wall_ms))
    cluster.write(Put(b"1"), MEMBER)
    assert cluster.get(KEY, with_header=True).value is not None
    cluster.write(Delete())
    assert cluster.get(KEY, with_header=True).value is None


def test_hash_is_not_created_over_a_tombstone_from_the_future():
    cluster = SteppingCluster(3)
    cluster.write(Delete())
    cluster.set_clocks(-HOUR_MS)
    assert cluster.write(create_hash(WALL_MS + 1)).outcome is Outcome.NOT_APPLIED
    cluster.put(KEY, b"1")
    assert cluster.get(KEY, with_header=True).value == b"1"
