"""Mutants of the rule that weak responses count last."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.jobs.rejoin.contact import ContactCheck
from kvnode.core.requests.hint_relay import HintRelay
from kvnode.core.requests.quorum.read import ReadOp
from kvnode.core.requests.quorum.replies import ReadReplies
from kvnode.core.requests.quorum.write_acks import WriteAcks
from tests.sim.bugs.planted import Place, mutant


@mutant("a weak acknowledgement counts at once", breaks="5-read-is-current")
def _acknowledgement() -> Sequence[Place]:
    """A hint completes a write's quorum although a healthy replica has yet to respond."""
    return [(WriteAcks, "weak_quorums", lambda self: [])]


@mutant("a replica that is behind counts at once", breaks="5-read-is-current")
def _behind() -> Sequence[Place]:
    """A read asks no further node although its replicas still await hints."""
    return [(ReadOp, "_asks_more", lambda self, now, fx: False)]


@mutant("a slow repair decides a read", breaks="2-deleted-stays-deleted")
def _slow_repair() -> Sequence[Place]:
    """A read returns a version that no proven replica has confirmed within `repair_wait_ms`."""
    return [(ReadReplies, "may_have_reaped_version", lambda self: False)]


@mutant("a relay drops the replicas' records", breaks="5-counts-are-whole")
def _relay() -> Sequence[Place]:
    """A fallback node passes a write on, but does not return what the replicas have merged."""
    return [(HintRelay, "_with_records", lambda self, key, reply, responses: reply)]


@mutant("a contact report is never sent", breaks="liveness-becomes-ready")
def _report() -> Sequence[Place]:
    """A node that has started keeps waiting for its peers to confirm that they reach it."""
    return [(ContactCheck, "on_request", lambda self, peer, request, out: None)]
