"""A node rejects bad input on a peer stream with the right error, and keeps running.

The tests act as the member n3, which has no process, or as a non-member. They corrupt only what a
broken or hostile peer could send: frames, records, contexts and topologies.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

import grpc
import pytest
from grpc import StatusCode

from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.versions.dvvset import Context, Dot, Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import encode, make_version
from kvnode.runtime.peers.handshakes import new_hello
from kvproto import kv_pb2, peer_pb2
from tests.support import seeds
from tests.support.clients.wire import Refusal, Stream, call
from tests.support.processes.nodes import Nodes

pytestmark = pytest.mark.slow


_NODE, _ME = "n1", "n3"
_FAR_OFF = 60_000


@pytest.fixture(scope="module")
def pair(module_cluster) -> Nodes:
    """Provide n1 and n2 of a three-node cluster. The tests act as n3."""
    nodes = module_cluster(start=False)
    nodes.start("n1", "n2")
    return nodes


@pytest.fixture(autouse=True)
def unharmed(pair: Nodes) -> Iterator[None]:
    """Check after each test that the node serves, is linked to n2 and has logged no traceback."""
    pid = pair.pid(_NODE)
    yield
    assert pair.pid(_NODE) == pid
    with pair.client(_NODE) as client:
        client.put("canary", b"alive")
        assert client.get("canary") == b"alive"
    assert "n2" in pair.peers_up(_NODE)
    assert "Traceback" not in pair.log(_NODE)


@pytest.fixture
def channel(pair: Nodes) -> Iterator[grpc.Channel]:
    with pair.channel(_NODE) as opened:
        yield opened


@pytest.fixture
def topology(channel: grpc.Channel) -> kv_pb2.Topology:
    found = call(channel, "Cluster/GetTopology", kv_pb2.GetTopologyRequest())
    assert isinstance(found, kv_pb2.Topology)
    return found


def frame(known: kv_pb2.Topology, **fields: object) -> peer_pb2.PeerFrame:
    """Return a frame with a valid header."""
    head: dict[str, object] = {"format": 1, "cluster": known.cluster_id, "epoch": known.epoch}
    return peer_pb2.PeerFrame(**(head | fields))  # type: ignore[arg-type]


def hello(
    topology: kv_pb2.Topology, *, incarnation: int = 7, **fields: object
) -> peer_pb2.PeerFrame:
    """Return the first frame of n3."""
    greeting = new_hello(node=_ME, receiver=_NODE, incarnation=incarnation, start_number=1)
    return frame(topology, hello=greeting, **fields)


@pytest.fixture
def link(channel: grpc.Channel, topology: kv_pb2.Topology) -> Iterator[Stream]:
    """Provide a peer stream on which the handshake is complete."""
    with Stream(channel, "Peer/Link") as stream:
        answer = stream.ask(hello(topology))
        assert isinstance(answer, peer_pb2.PeerFrame), answer
        assert answer.hello.node == _NODE
        yield stream


def check_refused(found: Refusal, code: StatusCode, *words: str) -> None:
    assert found.code is code, found
    for word in words:
        assert word in found.text, found
    for leak in ("Traceback", "Error(", "Exception"):
        assert leak not in found.text


# ---- handshake -----------------------------------------------------------------------------------


@pytest.mark.parametrize("cluster", [b"", bytes(16), b"x" * 99])
def test_peer_from_another_cluster_is_denied(
    channel: grpc.Channel, topology: kv_pb2.Topology, cluster: bytes
) -> None:
    with Stream(channel, "Peer/Link") as stream:
        stream.send(hello(topology, cluster=cluster))
        check_refused(stream.end(), StatusCode.PERMISSION_DENIED, "another cluster")


def test_peer_that_is_not_a_member_is_denied(
    channel: grpc.Channel, topology: kv_pb2.Topology
) -> None:
    with Stream(channel, "Peer/Link") as stream:
        stream.send(frame(topology, hello=new_hello(node="n4", receiver=_NODE, incarnation=1)))
        check_refused(stream.end(), StatusCode.PERMISSION_DENIED, "'n4' is not a member")


def test_second_incarnation_of_a_live_peer_is_rejected_with_the_live_ones_id(
    link: Stream, channel: grpc.Channel, topology: kv_pb2.Topology
) -> None:
    with Stream(channel, "Peer/Link") as second:
        answer = second.ask(hello(topology, incarnation=8))
        assert answer.hello.refused
        check_refused(second.end(), StatusCode.ALREADY_EXISTS, "n3 is alive", f"{7:016x}")
    beat = link.ask(frame(topology, heartbeat=peer_pb2.Heartbeat(wall_ms=1)))
    assert beat.heartbeat.reply


@pytest.mark.parametrize("method", ["Peer/Link", "Peer/Bulk"])
@pytest.mark.parametrize("garbage", [b"\xff" * 9, b"", b"\x12\x05ab"])
def test_a_stream_that_begins_with_garbage_is_refused(
    channel: grpc.Channel, method: str, garbage: bytes
) -> None:
    with Stream(channel, method) as stream:
        stream.send(garbage)
        check_refused(stream.end(), StatusCode.INVALID_ARGUMENT, "peer frame")


def test_a_stream_that_ends_before_its_hello_is_refused(channel: grpc.Channel) -> None:
    with Stream(channel, "Peer/Link") as stream:
        stream.finish()
        check_refused(stream.end(), StatusCode.INVALID_ARGUMENT, "hello")


# ---- frames ------------------------------------------------------------------------------------


def test_unparsable_peer_frame_ends_only_the_stream(link: Stream) -> None:
    link.send(b"\xff" * 9)
    check_refused(link.end(), StatusCode.INVALID_ARGUMENT, "not a peer frame")


def test_columns_of_unequal_length_end_only_the_stream(
    link: Stream, topology: kv_pb2.Topology
) -> None:
    link.send(frame(topology, writes=peer_pb2.ReplicaWrites(id=[1, 2], key=[key_of(b"k")])))
    check_refused(link.end(), StatusCode.INVALID_ARGUMENT, "has 1 entries for 2 operations")


def test_an_unknown_kind_of_write_ends_the_stream_only(
    link: Stream, topology: kv_pb2.Topology
) -> None:
    writes = write_of(key_of(b"k"), record_of(b"k", b"v"))
    writes.kind.append(9)
    link.send(frame(topology, writes=writes))
    check_refused(link.end(), StatusCode.INVALID_ARGUMENT, "9 is not one of WRITE, REPAIR")


@pytest.mark.parametrize(
    "change",
    [
        {"walk": [1, 2]},
        {"walk_length": 0},
        {"partitions": 3},
        {"members": []},
        {"keyspaces": []},
        {"cluster_id": b"x" * 16},
    ],
    ids=lambda change: next(iter(change)),
)
def test_invalid_newer_topology_is_not_applied(
    pair: Nodes, link: Stream, topology: kv_pb2.Topology, change: dict[str, object]
) -> None:
    bad = kv_pb2.Topology()
    bad.CopyFrom(topology)
    bad.epoch = topology.epoch + 1
    for field, value in change.items():
        bad.ClearField(field)  # type: ignore[arg-type]
        bad.MergeFrom(kv_pb2.Topology(**{field: value}))  # type: ignore[arg-type]
    link.send(frame(topology, topology=bad))
    check_refused(link.end(), StatusCode.INVALID_ARGUMENT, "topology")
    assert pair.status(_NODE).epoch == topology.epoch


def test_an_older_epoch_is_refused_with_the_topology_attached(
    link: Stream, topology: kv_pb2.Topology
) -> None:
    write = write_of(key_of(b"old"), record_of(b"old", b"v"), op_id=5)
    read = peer_pb2.ReplicaReads(id=[6], key=[key_of(b"old")], timeout_ms=[_FAR_OFF])
    answer = link.ask(frame(topology, epoch=topology.epoch - 1, writes=write, reads=read))
    assert answer.topology.epoch == topology.epoch
    assert answer.topology.members == topology.members
    assert list(answer.write_replies.id) == [5]
    assert list(answer.write_replies.status) == [peer_pb2.REFUSED_EPOCH]
    assert list(answer.read_replies.id) == [6]
    assert list(answer.read_replies.status) == [peer_pb2.REFUSED_EPOCH]


# ---- records -----------------------------------------------------------------------------------


def key_of(name: bytes) -> StorageKey:
    return encode_key("default", name)


def record_of(name: bytes, value: bytes, *, counter: int = 1, key: bytes = b"") -> bytes:
    """Return a valid record for n3's write with this counter."""
    place = StorageKey(key) or key_of(name)
    dot = Dot(7, counter)
    version = make_version(
        place, dot=dot, timestamp=Timestamp(1 << 40), write_id=bytes(16), value=value
    )
    return encode(place, Record(Context({dot.actor: counter}), (version,), ()))


def write_of(key: bytes, record: bytes, *, op_id: int = 1) -> peer_pb2.ReplicaWrites:
    """Return a `ReplicaWrites` message with one write."""
    return peer_pb2.ReplicaWrites(
        id=[op_id], key=[key], record=[record], timeout_ms=[_FAR_OFF], version=[0]
    )


def status_of(answer: object) -> int:
    """Return the status of the only write in a reply. An empty status column means DONE."""
    assert isinstance(answer, peer_pb2.PeerFrame), answer
    assert len(answer.write_replies.id) == 1
    return next(iter(answer.write_replies.status), peer_pb2.DONE)


def test_valid_record_from_a_peer_is_stored(link: Stream, topology: kv_pb2.Topology) -> None:
    """This is the control for the tests below, which corrupt the same kind of record."""
    write = write_of(key_of(b"sound"), record_of(b"sound", b"v"))
    assert status_of(link.ask(frame(topology, writes=write))) == peer_pb2.DONE


def test_one_dot_with_two_payloads_is_refused_and_raises_the_alarm(
    pair: Nodes, link: Stream, topology: kv_pb2.Topology
) -> None:
    alarms = pair.metric(_NODE, "alarms")
    key = key_of(b"twice")
    first, second = record_of(b"twice", b"one"), record_of(b"twice", b"two")
    assert status_of(link.ask(frame(topology, writes=write_of(key, first)))) == peer_pb2.DONE
    answer = link.ask(frame(topology, writes=write_of(key, second)))
    assert status_of(answer) == peer_pb2.REFUSED_INVALID
    assert pair.metric(_NODE, "alarms") == alarms + 1
    assert "has two different payloads" in pair.log(_NODE)
    read = peer_pb2.ReplicaReads(id=[2], key=[key], timeout_ms=[_FAR_OFF])
    assert b"one" in link.ask(frame(topology, reads=read)).read_replies.record[0]


def test_a_record_with_a_wrong_byte_anywhere_is_refused(
    link: Stream, topology: kv_pb2.Topology
) -> None:
    chance = random.Random(seeds.derive(seeds.run_seed(), "records"))
    sound = record_of(b"wrong", b"value")
    for at in range(len(sound)):
        spoilt = bytearray(sound)
        spoilt[at] ^= 1 << chance.randrange(8)
        answer = link.ask(frame(topology, writes=write_of(key_of(b"wrong"), bytes(spoilt))))
        assert status_of(answer) == peer_pb2.REFUSED_INVALID, at


@pytest.mark.parametrize("key", [b"", b"short", b"no end at all", bytes(8) + b"default\0\1"])
def test_malformed_storage_key_ends_only_the_stream(
    link: Stream, topology: kv_pb2.Topology, key: bytes
) -> None:
    link.send(frame(topology, writes=write_of(key, record_of(b"", b"v", key=key or b"?"))))
    check_refused(link.end(), StatusCode.INVALID_ARGUMENT, "key")


def test_malformed_watermark_ends_only_the_stream(link: Stream, topology: kv_pb2.Topology) -> None:
    reads = peer_pb2.ReplicaReads(
        id=[1], key=[key_of(b"k")], timeout_ms=[_FAR_OFF], watermark=[b"seventeen bytes.."]
    )
    link.send(frame(topology, reads=reads))
    check_refused(link.end(), StatusCode.INVALID_ARGUMENT, "watermark")


def test_invalid_forwarded_write_is_rejected_and_the_stream_stays_open(
    link: Stream, topology: kv_pb2.Topology
) -> None:
    puts = kv_pb2.Puts(
        id=[1], key=[b""], value=[b"v"], write_id=[bytes(16)], timestamp=[1], timeout_ms=[9]
    )
    answer = link.ask(frame(topology, forwards=peer_pb2.Forwards(puts=puts)))
    assert [one.id for one in answer.forward_failures] == [1]
    assert "key must be 1 to 4,096" in answer.forward_failures[0].message
    assert link.ask(frame(topology, heartbeat=peer_pb2.Heartbeat())).heartbeat.reply


def test_repair_succeeds_when_the_merged_context_exceeds_the_entry_limit(
    link: Stream, topology: kv_pb2.Topology
) -> None:
    key = key_of(b"full")
    for half in range(2):
        vector = dict.fromkeys(range(100 + half, 100 + 2 * CONTEXT_ENTRIES_MAX, 2), 1)
        version = make_version(
            key,
            dot=Dot(100 + half, 1),
            timestamp=Timestamp(1),
            write_id=bytes((half,)) * 16,
            value=b"v",
        )
        record = encode(key, Record(Context(vector), (version,), ()))
        write = write_of(key, record)
        write.kind.append(peer_pb2.REPAIR)
        status = status_of(link.ask(frame(topology, writes=write)))
        assert status == peer_pb2.DONE


def test_thousand_corrupted_peer_frames_do_not_harm_the_node(
    pair: Nodes, topology: kv_pb2.Topology
) -> None:
    chance = random.Random(seeds.derive(seeds.run_seed(), "damaged peer frames"))
    sound = frame(
        topology,
        writes=write_of(key_of(b"damaged"), record_of(b"damaged", b"v")),
        reads=peer_pb2.ReplicaReads(id=[6], key=[key_of(b"damaged")], timeout_ms=[9]),
    ).SerializeToString()
    # Leave the header intact. It identifies the cluster, so damage there is rejected at once.
    head = len(frame(topology).SerializeToString())
    with pair.channel(_NODE) as channel:
        for _ in range(100):
            with Stream(channel, "Peer/Link") as stream:
                assert isinstance(stream.ask(hello(topology)), peer_pb2.PeerFrame)
                for _ in range(10):
                    spoilt = bytearray(sound)
                    for _ in range(chance.randint(1, 3)):
                        spoilt[chance.randrange(head, len(spoilt))] = chance.randrange(256)
                    stream.send(bytes(spoilt))
                stream.finish()
                while (answer := stream.take()) is not None:
                    if isinstance(answer, Refusal):
                        check_refused(answer, StatusCode.INVALID_ARGUMENT)
                        break
