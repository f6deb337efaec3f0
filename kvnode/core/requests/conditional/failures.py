"""The errors that a proposer returns for conditional operations that it could not decide."""

from __future__ import annotations

from kvnode.core.messages.events import ErrorCode, Failure, Outcome, Status
from kvnode.core.requests.conditional.round import Call, Round
from kvnode.core.ring.topology import Topology
from kvproto.formats.reasons import Reason

_REFUSALS = {
    Status.ABSTAINED: "cannot read its copy of the key",
    Status.REFUSED_BALLOT: "has promised a later ballot to another proposer",
    Status.REFUSED_FULL: "has no storage space left",
    Status.REFUSED_LOAD: "is overloaded",
    Status.UNPROVEN: "is still catching up",
}


def failure_of(call: Call, code: ErrorCode, why: str, reason: Reason = Reason.OTHER) -> Failure:
    """Return the failure of an operation. It is UNCERTAIN if the operation was proposed."""
    if call.is_proposed:
        text = f"the write was proposed and may still take effect, but {why}"
        return Failure(call.write.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, text, 0, ())
    return Failure(call.write.id, code, Outcome.NOT_APPLIED, why, 0, (), reason)


def timeout_reason(round_: Round, topology: Topology) -> str:
    """Describe why a key's operations were not decided before their deadline."""
    if not topology.has_conditional_writes:
        return (
            "the cluster's first conditional call must be approved by a majority of all nodes, "
            "and they did not respond in time"
        )
    states = dict.fromkeys(round_.pending, "has not responded") | {
        node: _REFUSALS.get(status, "refused the request")
        for node, status in round_.refused.items()
    }
    members = ((topology.by_number(node), state) for node, state in sorted(states.items()))
    details = [f"{member.id} {state}" for member, state in members if member is not None]
    return "; ".join(["the key's replicas did not agree before the deadline", *details])
