"""Decides which process may act as a node when its data directory was copied, moved or restored.

An *incarnation* is one run of a node. Its *place* is a digest of the machine id and the real path
of the data directory, followed by a readable form. The directory is locked, so one place has one
incarnation at a time, and a hello from the known place is a restart or a restore there.

A hello from another place is a move if its start number is higher than any known. Otherwise it
comes from a copy or a backup, and only the operator can confirm that the original is gone
(`--restored`).

A copy of a stopped node looks like a move too. The peers therefore remember the *origins* of a
moved node, and let a directory return that is still at its origin. That is a rollback
(kvnode.runtime.peers.rollbacks), after which the place of the copy is no origin.

Invariants:
- An incarnation is recorded durably, with its place and start time, before the peer's next link.
- A permanent rejection names the incarnation that holds the identity, and says what to do.
- Of two concurrent incarnations, only the one that answers at the node's address can stay.
- An incarnation at a new place or address is accepted only once it has answered at the node's
  address, which is the one in the topology or in its own cluster.toml.

Cloned machine images share a machine id and a path. A copy that also has the same host name and
cluster.toml is detected only while the original is answering.
"""

from __future__ import annotations

import hashlib
import socket
import struct
import time
from pathlib import Path
from typing import NamedTuple

from google.protobuf.message import DecodeError

from kvnode.core.ring.topology import NodeId
from kvproto import kv_pb2, peer_pb2
from kvproto.transport.status import StreamEnded
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import TLS

_MACHINE_IDS = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))
_DIGEST_DIGITS = 32
_PLACE_CHARS_MAX = 512
_NUMBERS = struct.Struct("<QQ")
_CLAIMED = struct.Struct("<Q")
_PROBE_S = 1.0
_ORIGINS_MAX = 8


class Origin(NamedTuple):
    """A place from which a node has moved, and the last incarnation that was seen there."""

    digest: str
    incarnation: int


class Incarnation(NamedTuple):
    """One run of a node, as its peers remember it."""

    start: int
    incarnation: int
    claimed_ms: int = 0
    place: str = ""
    """The machine and data directory of this run; empty if the node did not report them."""
    origins: tuple[Origin, ...] = ()
    """The places through which this run's data directory has come, the latest first."""

    def pack(self) -> bytes:
        """Return the stored form, which leaves out the origins."""
        numbers = _NUMBERS.pack(self.start, self.incarnation)
        return numbers + _CLAIMED.pack(self.claimed_ms) + self.place.encode()


NOBODY = Incarnation(0, 0)


class ClaimRefusal(NamedTuple):
    """The rejection of a connecting process that claims to be a particular node."""

    why: str
    is_final: bool
    """True if the rejected process must exit, False if it may retry."""


def unpack(data: bytes) -> Incarnation:
    """Decode a stored incarnation. Fields that older versions did not store are empty."""
    start, incarnation = _NUMBERS.unpack_from(data)
    if len(data) < _NUMBERS.size + _CLAIMED.size:
        return Incarnation(start, incarnation)
    (claimed_ms,) = _CLAIMED.unpack_from(data, _NUMBERS.size)
    place = data[_NUMBERS.size + _CLAIMED.size :].decode("utf-8", "replace")
    return Incarnation(start, incarnation, claimed_ms, place)


def claim_of(hello: peer_pb2.Hello) -> Incarnation:
    """Return the run (incarnation) that the sender of a handshake claims to be."""
    place = hello.place[:_PLACE_CHARS_MAX]
    return Incarnation(hello.start_number, hello.incarnation, hello.claimed_ms, place)


def place_of(folder: Path, *, machine_ids: tuple[Path, ...] = _MACHINE_IDS) -> str:
    """Return a string that identifies this machine and data directory: a digest, then host:path."""
    host = socket.gethostname()
    machine = next((path.read_text().strip() for path in machine_ids if path.exists()), host)
    real = folder.resolve()
    digest = hashlib.sha256(f"{machine}\0{real}".encode("utf-8", "surrogateescape")).hexdigest()
    words = f"{host}:{real}".encode("utf-8", "replace").decode()
    return f"{digest[:_DIGEST_DIGITS]} {words}"[:_PLACE_CHARS_MAX]


def is_elsewhere(one: str, other: str) -> bool:
    """Return whether two locations (machine and data directory) are both known and differ."""
    return bool(one and other) and one[:_DIGEST_DIGITS] != other[:_DIGEST_DIGITS]


def is_returning(known: Incarnation, hello: peer_pb2.Hello) -> bool:
    """Return whether a hello comes from an origin of the node, with the store that ran there."""
    return any(
        each.digest == hello.place[:_DIGEST_DIGITS] and each.incarnation in hello.earlier
        for each in known.origins
    )


def origins_after(known: Incarnation, hello: peer_pb2.Hello) -> tuple[Origin, ...]:
    """Return the origins of an accepted incarnation that follows the `known` one."""
    digests, here = [each.digest for each in known.origins], hello.place[:_DIGEST_DIGITS]
    if not is_elsewhere(hello.place, known.place):
        return known.origins
    if hello.restored:  # The operator has confirmed that the earlier directories are gone.
        return ()
    # A move back counts as a return too, because their hellos can be equal. The first peer that a
    # returning node meets reports the copy's incarnations, and the node then lists them as its own.
    if is_returning(known, hello):
        return known.origins[digests.index(here) + 1 :]
    left = Origin(known.place[:_DIGEST_DIGITS], known.incarnation)
    return (left, *(each for each in known.origins if each.digest != here))[:_ORIGINS_MAX]


def wrong_node(expected: str, found: str) -> str:
    """Return the reason to end a connection that has reached another node."""
    return (
        f"expected node {expected!r}, but {found!r} answers at its address: if this lasts, check "
        "the addresses and DNS records of both nodes"
    )


def judge(node: str, known: Incarnation, hello: peer_pb2.Hello) -> str:
    """Return why a connecting peer must be an outdated copy of the node, or "" if it need not be.

    It is one if it runs from another machine or directory than the last known run, has no higher
    start count, is not returning to one of the node's origins, and was not started with
    `--restored`.
    """
    claim = claim_of(hello)
    if (
        hello.restored
        or claim.incarnation == known.incarnation
        or claim.start > known.start
        or not is_elsewhere(claim.place, known.place)
        or is_returning(known, hello)
    ):
        return ""
    return (
        f"{node} last ran at {_words(known.place)} (restart counter {known.start}, incarnation "
        f"{known.incarnation:016x}, since {_moment(known.claimed_ms)}); this process, at "
        f"{_words(claim.place)}, has the restart counter {claim.start}, which is not higher, so "
        "it uses a copy or a backup of the data directory, or an empty one. Start the node from "
        "the original directory. Only if that is permanently lost, start this one with --restored"
    )


def question(
    node: str, known: Incarnation, hello: peer_pb2.Hello, *, is_beside: bool, listed: str = ""
) -> str | None:
    """Decide whether to check for a duplicate process before accepting a peer's handshake.

    The check is a probe of the node's address, which shows which run (incarnation) answers there.

    Args:
        node: The node id that the peer claims.
        known: The newest known incarnation of that node.
        hello: The peer's handshake message.
        is_beside: Whether another incarnation of the node is connected here.
        listed: The node's address in the topology.

    Returns:
        None if the peer can be accepted without a probe. Otherwise the result for the case that no
            other incarnation answers the probe: a reason to reject the peer, or "" to accept it.
    """
    if hello.incarnation == known.incarnation and not is_beside:
        return None
    why = judge(node, known, hello)
    return why if why or is_beside or _may_have_moved(known, hello, listed) else None


def _may_have_moved(known: Incarnation, hello: peer_pb2.Hello, listed: str) -> bool:
    """Return whether a hello comes from a new incarnation that is not just a restart in place."""
    if hello.incarnation == known.incarnation:
        return False
    has_unknown_past = known == NOBODY and hello.start_number > 1
    if hello.address and (hello.address != listed or has_unknown_past):
        return True
    # The host names are compared too, because they may be all that distinguishes a cloned machine.
    return bool(hello.place and known.place) and claim_of(hello).place != known.place


def refusal_of(
    known: Incarnation, hello: peer_pb2.Hello, why: str, *, alive: int, address: str, beside: int
) -> ClaimRefusal | None:
    """Accept or reject a connecting peer, after probing its node's address for a duplicate process.

    Args:
        known: The newest known run (incarnation) of the node.
        hello: The peer's handshake message.
        why: The result of `question`: a reason to reject the peer in any case, or "".
        alive: The incarnation that answered the probe, or 0.
        address: The node's address in the topology.
        beside: Another incarnation of the node that recently sent a frame here, or 0.

    Returns:
        The rejection, or None if the peer is accepted and replaces any connected incarnation.
    """
    if alive not in (0, hello.incarnation):
        return ClaimRefusal(_refuse_beside(hello.node, known, alive, address), is_final=True)
    if why:
        return ClaimRefusal(why, is_final=True)
    # Reject the new process only if it did not answer the probe itself. If it did, the other
    # connected process is dead, or is a copy that will be rejected when it reconnects. Waiting for
    # that one to go quiet would let a copy run forever.
    if beside and not alive:
        hint = "another process is connected with this id; is a copy of its data directory in use?"
        return ClaimRefusal(f"{hello.node} is alive as incarnation {beside:016x}: {hint}", False)
    if not alive and _may_have_moved(known, hello, address):
        # This is not final, because a DNS record may still point to the node's previous machine.
        return ClaimRefusal(
            f"{hello.node} does not answer at {hello.address or address}, so this process may be a "
            "copy of it: if the node has moved, correct its DNS record or its address in "
            "cluster.toml",
            is_final=False,
        )
    return None


def _refuse_beside(node: str, known: Incarnation, alive: int, address: str) -> str:
    where = f" at {_words(known.place)}" if known.incarnation == alive and known.place else ""
    since = f", restart counter {known.start}, since {_moment(known.claimed_ms)}" if where else ""
    return (
        f"{node} is alive as incarnation {alive:016x}{where}, answering at {address}{since}: "
        "this is a copy of its data directory. Do not start it; --restored does not help "
        "while the original is running"
    )


async def who_answers(
    address: str, node: NodeId, cluster_id: bytes = b"", *, tls: TLS | None = None
) -> int:
    """Return the id of the run (incarnation) of `node` that answers at an address within 1 s, or 0.

    The probe uses a new connection, so that buffered data from a dead process cannot count.
    With `cluster_id`, a node of another cluster does not count either, although its id is the same.
    """
    shown = None if tls is None else tls.of_node(node)
    try:
        data = await call_unary(
            address, "/kvnode.v1.Cluster/GetStatus", b"", timeout_s=_PROBE_S, tls=shown
        )
        status = kv_pb2.Status.FromString(data)
    except (StreamEnded, DecodeError):
        return 0
    is_foreign = cluster_id and status.cluster_id not in (b"", cluster_id)
    return int(status.incarnation) if status.node == node and not is_foreign else 0


def _words(place: str) -> str:
    return place[_DIGEST_DIGITS + 1 :] or "an unknown place"


def _moment(claimed_ms: int) -> str:
    if not claimed_ms:
        return "an unknown time"
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(claimed_ms / 1_000))
