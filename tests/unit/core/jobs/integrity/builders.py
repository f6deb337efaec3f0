"""A node that runs one integrity job, and whose requests only the test answers."""

from __future__ import annotations

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ReplicaRead, ReplicaReadReply, Status
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.dvvset import EMPTY
from kvnode.core.versions.record import encode
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import KEY, SECOND_US


def reply(state, status=Status.DONE, *, covers=False):
    """Return a replica's response to a read of KEY. `state` is a record, or its encoding."""
    data = state if isinstance(state, bytes) else b"" if state == EMPTY else encode(KEY, state)
    return ReplicaReadReply(0, status, data, covers)


def many_keys(count):
    return [encode_key("default", b"%d" % number) for number in range(count)]


class ScriptedPeers:
    """Node 1 of a cluster in which every message is lost."""

    def __init__(self, members=3, *, job=JobName.SCRUBBING, scrub_bytes_per_s=0):
        self.cluster = Cluster(members, Limits(scrub_bytes_per_s=scrub_bytes_per_s), jobs=[job])
        self.cluster.drops = lambda *_: True
        self.host = self.cluster[1]
        self.replica, self.integrity = self.host.replica, self.host.node.integrity
        self._seen = 0

    def run(self, later_us=0):
        """Let time pass, and return the node's new reads, each with its receiver."""
        self.cluster.turn(1)
        self.cluster.advance(later_us / SECOND_US)
        sent, self._seen = self.cluster.sent[self._seen :], len(self.cluster.sent)
        return [(to, each) for _, to, each in sent if isinstance(each, ReplicaRead)]

    def answer(self, node, state, status=Status.DONE, *, covers=False, number=None):
        """Deliver a response, by default to the latest read."""
        number = number or self.cluster.messages(ReplicaRead)[-1].id
        self.cluster.receive(node, 1, reply(state, status, covers=covers)._replace(id=number))
        self.cluster.deliver()
