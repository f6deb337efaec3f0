"""The commands of the scenario scripts: each public method of `Scenario` is one.

A scenario follows one key on five nodes, with the default settings. Its replicas are n1, n2 and n3.
Each write comes from a new client, and has a later timestamp than the write before it. Handoff and
settling are the only background jobs, so that anti-entropy repairs nothing behind a script's back.
"""

from collections import Counter
from functools import cached_property

from kvclient._routing.direct_reads import DigestMatch
from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import (
    ClientDigest,
    ClientOps,
    ClientWrite,
    DigestResult,
    Failure,
    GetResult,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.replica.hints import decode_hint, hint_record, split_hint_key
from kvnode.core.ring.topology import Keyspace
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.context import open_context
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN
from kvnode.core.versions.record import decode
from kvnode.core.versions.resolve import Confidence
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.token import partition_of, token
from tests.support.core.cluster import SESSION, Cluster
from tests.support.core.topologies import born
from tests.unit.core.builders import CLUSTER_KEY

NAME = "cart:48"
KEY = encode_key("default", NAME.encode())


class Scenario:
    """Runs commands on an in-memory cluster, and describes their effects in `output`."""

    def __init__(self):
        self.output = []
        self._keyspace = Keyspace(name="default")
        self._contexts = {None: NOTHING_SEEN}
        self._unreached = set()
        self._is_tracing = False

    # ---- clients -------------------------------------------------------------------------

    def put(self, value, *, via="n1", context=None):
        """Put a value through the coordinator `via`, optionally with a context that `get` saved."""
        self._write(Put(value.encode(), is_explicit=context is not None), via, context)

    def delete(self, *, via="n1"):
        """Delete the key."""
        self._write(Delete(), via, None)

    def get(self, *, via="n1", digest=None, r=2, save=None):
        """Read the key through the coordinator `via`.

        With `digest`, begin as the Python client does: ask `via` for the value and `digest` for a
        digest, and use the coordinator only if they differ. `save` gives a name to the context that
        covers all the key's siblings.
        """
        result = self._read_directly(via, digest, int(r)) if digest else None
        if result is None:
            if digest:
                self._note(f"client -> {via}  get, coordinated")
            result = self._run(self._cluster.get_request(KEY, r=int(r)), via)
        if save:
            signed = (result.detail and result.detail.merged) or result.context
            self._contexts[save] = open_context(CLUSTER_KEY, KEY, signed)

    def strict(self):
        """Set `sloppy = false` for the keyspace. This must be a script's first command."""
        self._keyspace = Keyspace(name="default", sloppy=False)
        assert not self._cluster.topology.keyspace("default").sloppy, "the cluster is running"

    # ---- faults and time -----------------------------------------------------------------

    def kill(self, *nodes):
        """Kill nodes. Their peers notice at once."""
        self._cluster.stop(*map(_number, nodes))

    def restart(self, node):
        """Start a node again on its disk."""
        self._cluster.restart(_number(node))

    def partition(self, *nodes):
        """Break the links between these nodes and the rest. Both sides notice at once."""
        side = [_number(node) for node in nodes]
        for number in side:
            self._cluster.disconnect(number, *(n for n in self._cluster.hosts if n not in side))

    def lose(self, *, to):
        """Lose the messages from other nodes to this one. No node notices."""
        self._unreached.add(_number(to))

    def heal(self):
        """End `partition` and `lose`."""
        self._unreached.clear()
        for number in self._cluster.running:
            self._cluster.connect(number)

    def wait(self, duration):
        """Let time pass, for example `11s`."""
        self._cluster.advance(float(duration.removesuffix("s")))

    # ---- inspection ----------------------------------------------------------------------

    def trace(self, command, *arguments, **options):
        """Run another command, and print the reads, writes and replies as they arrive."""
        self._is_tracing = True
        getattr(self, command)(*arguments, **options)
        self._is_tracing = False

    def show(self):
        """Print the records, hints and conflict log entries on every node's disk."""
        for number, host in self._cluster.hosts.items():
            lines = [_record(host.record(KEY))] if number in self._cluster.replicas(KEY) else []
            for name, data in host.stored(Family.HINTS).items():
                record = hint_record(KEY, decode_hint(data))
                lines.append(f"hint for n{split_hint_key(name)[0]}: {_encoded(record)}")
            lines += [
                f"conflict log: {_versions(entry.loser)} lost ({entry.rule})"
                for entry in host.conflict_log()
            ]
            self.output += [f"n{number}  {line}" for line in lines]

    def locate(self, name=NAME):
        """Print a key's place on the ring."""
        topology, position = self._cluster.topology, token("default", name.encode())
        partition = partition_of(position, topology.partition_bits)
        nodes = [member.number for member in topology.preference(partition)]
        self.output.append(
            f"token {position:#018x}, partition {partition:#04x}, "
            f"replicas {_nodes(nodes[:3])}, fallbacks {_nodes(nodes[3:])}"
        )

    def shares(self):
        """Print how many partitions each node replicates."""
        counts = Counter(n for nodes in self._cluster.topology.owner_numbers for n in nodes)
        self.output.append(", ".join(f"n{n} has {counts[n]}" for n in sorted(counts)))

    @cached_property
    def _cluster(self):
        cluster = Cluster(born(5, self._keyspace), jobs=(JobName.HANDOFF, JobName.SETTLING))
        cluster.drops = self._on_message
        return cluster

    def _write(self, operation, via, context):
        request = self._cluster.write_request(operation, KEY, seen=self._contexts[context])
        self._run(request._replace(write_id=request.id.to_bytes(8) * 2), via)

    def _read_directly(self, via, other, r):
        """Return the result of a direct read, or None if the client must repeat the get."""
        assert r == 2, "a script asks one replica for a digest"
        cluster, epoch = self._cluster, self._cluster.topology.epoch
        get, second = cluster.get_request(KEY, epoch=epoch), cluster.get_request(KEY)
        self._note(f"client -> {via}  get, direct")
        self._note(f"client -> {other}  digest")
        request = ClientDigest(second.id, KEY, second.keyspace, epoch)
        cluster.turn(_number(other), ClientOps(SESSION, [], [], [request]))
        response = cluster.results[request.id]
        self._note(f"{other} -> client  {_describe(response)}")
        result = self._run(get, via)
        if isinstance(result, Failure) or not result.digest:
            return result  # The replica has coordinated the read by itself.
        match = DigestMatch((via, other), epoch)
        match.take(response.digest)
        match.take(result.digest)
        if match.is_over:
            self.output.append("client        the digests differ")
            return None
        self.output.append(f"client        the digests are equal: {_value_of(result)}")
        return result

    def _run(self, request, via):
        cluster = self._cluster
        cluster.send(request, to=_number(via))
        while request.id not in cluster.results:
            if cluster.network:
                cluster.step()
            else:
                assert cluster.now < request.deadline_us + 1_000_000, f"{via} did not respond"
                cluster.advance(0.1)
        result = cluster.results[request.id]
        self.output.append(f"{via} -> client  {_describe(result)}")
        cluster.deliver()
        return result

    def _note(self, line):
        if self._is_tracing:
            self.output.append(line)

    def _on_message(self, sender, receiver, message):
        is_lost = receiver in self._unreached and sender != receiver
        if self._is_tracing and (text := _describe(message)):
            self.output.append(f"n{sender} -> n{receiver}      {text}{' (LOST)' * is_lost}")
        return is_lost


def _describe(message):
    """Return a message as text, or None if it is no part of a read or a write."""
    text = None
    match message:
        case ClientWrite():
            text = "forward the write"
        case ReplicaWrite(fallback_for=0):
            text = f"{message.kind.name.lower()} {_encoded(message.record)}"
        case ReplicaWrite():
            text = f"write {_encoded(message.record)} as a hint for n{message.fallback_for}"
        case ReplicaRead():
            text = "read"
        case ReplicaWriteReply(status=Status.DONE):
            text = f"ack, now has {_encoded(message.record)}" if message.record else "ack"
        case ReplicaReadReply(status=Status.DONE):
            text = f"has {_encoded(message.record)}"
        case ReplicaWriteReply() | ReplicaReadReply():
            text = message.status.name.lower()
        case PutResult():
            text = f"ok, acknowledged by {_nodes(message.acked)}"
        case DigestResult():
            text = _digest(message.digest)
        case GetResult(digest=digest) if digest:
            text = f"{_value_of(message)}, {_digest(digest)}"
        case GetResult():
            text = _value_of(message)
            if message.confidence != Confidence.AGREED:
                text += f", {Confidence(message.confidence).name.lower()}"
                text += f" ({message.detail.rule})" if message.detail else ""
        case Failure():
            reason = message.outcome or message.code
            text = f"{reason.name.lower().replace('_', ' ')}: {message.message}"
    return text


def _value_of(result):
    return "not found" if result.value is None else result.value.decode()


def _digest(digest):
    """Return the last four hexadecimal digits of a digest."""
    return f"digest {digest & 0xFFFF:04x}" if digest else "no digest"


def _record(record):
    if not record.versions:
        return "nothing"
    seen = " ".join(map(_dot, sorted((*record.context.vector.items(), *record.context.dots))))
    values = {version.dot: _value(version) for version in record.versions}
    votes = " ".join(f"n{vote.owner}={values[vote.dot]}" for vote in record.votes)
    return f"{_versions(record)}   seen {seen}   votes {votes or 'none'}"


def _encoded(data):
    return _versions(decode(KEY, data) if data else EMPTY)


def _versions(record):
    return " + ".join(f"{_value(one)}@{_dot(one.dot)}" for one in record.versions) or "nothing"


def _value(version):
    return "tombstone" if version.is_tombstone else version.value.decode()


def _dot(dot):
    """Return a dot as `n1:7`. A restarted node is a new actor, and gets a prime: `n1':1`."""
    actor, counter = dot
    run, number = divmod(actor, 100)
    return f"n{number}" + "'" * (run - 1) + f":{counter}"


def _nodes(numbers):
    return " ".join(f"n{number}" for number in numbers)


def _number(node):
    return int(node.removeprefix("n"))
