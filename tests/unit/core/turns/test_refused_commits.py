"""A replica that would refuse one write of a commit stores none of them."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import PeerRequests, ReplicaWrite, Status, WriteKind
from kvnode.core.versions.record import encode
from tests.support.core.host import Host
from tests.unit.core.builders import KEY, at, record, replica_write, tombstone, topology, version

OTHER = encode_key("default", b"other")


@pytest.mark.parametrize(
    "status", [Status.REFUSED_FULL, Status.REFUSED_LATE, Status.REFUSED_SKEW, Status.ABSTAINED]
)
def test_one_refused_write_refuses_its_whole_commit(status):
    host = Host(1, topology())
    host.turn(PeerRequests(2, [replica_write(record(version("a1")))]))
    deleted = encode(OTHER, record(tombstone("b1", key=OTHER)))
    delete = ReplicaWrite(1, OTHER, deleted, at(1), WriteKind.WRITE, 0, commit=7)
    ahead_ms = 100_000 if status is Status.REFUSED_SKEW else 1
    put = replica_write(record(version("a2", ms=ahead_ms)), "a2")._replace(id=2, commit=7)
    if status is Status.REFUSED_FULL:
        host.replica.note_disk_space(is_full=True, is_exhausted=False)
    elif status is Status.REFUSED_LATE:
        put = put._replace(deadline_us=at(-1))
    elif status is Status.ABSTAINED:
        host.damage()
    before = host.stored()[KEY]
    replies = host.turn(PeerRequests(2, [delete, put])).out.peers[2]
    assert [(each.id, each.status) for each in replies[:2]] == [(1, status), (2, status)]
    assert dict(host.stored()) == {KEY: before}
