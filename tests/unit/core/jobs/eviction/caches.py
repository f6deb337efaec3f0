"""Builds an in-memory cluster with a size limit, and inspects it."""

from dataclasses import replace

from kvnode.core.jobs.recount import Recount
from kvnode.core.keys import encode_key, is_part
from kvnode.core.messages.events import PutResult
from kvnode.core.replica.dead_members import header_of
from kvnode.core.ring.topology import Evict
from kvnode.core.tasks.failures import JobName
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.versions.types.table import is_absence
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvproto.formats.parts import Card, Manifest
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.conditional import conditional_cluster
from tests.unit.core.builders import DEFAULT

VALUE = b"v" * 96
"""With its key, it takes 100 bytes."""


def key(name, entry=b""):
    return encode_key(DEFAULT.name, b"%04d" % name if isinstance(name, int) else name, entry)


KEY = key(b"k")


def cache(max_bytes=1 << 20, members=3, jobs=(JobName.EVICTION, Recount.job), **settings):
    keyspace = replace(DEFAULT, max_bytes=max_bytes, **{"evict": Evict.LRU, **settings})
    cluster = conditional_cluster(members, jobs=jobs, keyspaces=[keyspace])
    cluster.advance(3)
    return cluster


def fill(cluster, numbers):
    for number in numbers:
        assert isinstance(cluster.put(key(number), VALUE), PutResult)
        cluster.advance(0.003)
    cluster.advance(0.1)


def has(cluster, name):
    """Return whether any running node has a value, without using the key."""
    return any(not is_absence(cluster[n].record(name), cluster.wall_ms) for n in cluster.running)


def sizes(cluster):
    return [cluster[n].replica.live_bytes.total(DEFAULT.stored) for n in cluster.running]


def figures(cluster, name):
    return [getattr(cluster[n].node.evictor.figures(DEFAULT), name) for n in cluster.running]


def upload(cluster, parts=8, name=b"k", number=0):
    """Store the card and some of the eight parts of a large value, and return its manifest."""
    manifest = Manifest(size=8_000, part_bytes=1_000, name=number.to_bytes(32))
    cluster.put(key(manifest.card(name)), Card(count=8, key=name).encoded())
    for index in range(parts):
        cluster.put(key(manifest.part(name, index)), bytes(1_000))
    return manifest.encoded()


def stored_parts(cluster):
    """Return how many parts and cards each running node holds."""
    return [
        sum(is_part(name) and not is_absence(host.record(name), 0) for name in host.stored())
        for host in map(cluster.hosts.get, cluster.running)
    ]


def write(cluster, operation, *keys):
    cluster.now += 2_000  # A delete covers the members of its whole millisecond.
    to = cluster.running[0]
    cluster.send(*(cluster.write_request(operation, each) for each in keys), to=to)
    cluster.deliver()


def create_hash(cluster, fields, name=b"k", ttl_ms=0):
    cluster.now += 2_000
    now_ms = cluster.wall_ms
    old = header_of(key(name), cluster[cluster.running[0]].stored().get(key(name))) or Header()
    header = old.create(KeyType.HASH, timestamp(now_ms), now_ms, ttl_ms and now_ms + ttl_ms)
    write(cluster, Join.of(COUNTER, CounterState(header=header)), key(name))
    write(cluster, Put(VALUE), *(key(name, MEMBER_MARK + b"h%d" % each) for each in fields))


def finish(cluster, end):
    """Delete or replace the value of KEY, or let it expire. Return the bytes that remain."""
    operations = {"delete": Delete(), "put": Put(b"v"), "expiry": Touch(cluster.wall_ms + 1_000)}
    write(cluster, operations[end], KEY)
    cluster.advance(2)
    return 2 * (end == "put")


def lower_limit(cluster, max_bytes=1, *numbers):
    old = cluster.topology
    keyspaces = (replace(old.keyspaces[0], max_bytes=max_bytes),)
    cluster.install(replace(old, epoch=old.epoch + 1, keyspaces=keyspaces), *numbers)
    cluster.advance(0.1)


def increment(cluster, name, to=None):
    write_id = first_writer_id(cluster.wall_ms + 60_000).to_bytes(8) + (1).to_bytes(8)
    cluster.run(cluster.write_request(Increment(b"5"), name, write_id=write_id), to=to)
