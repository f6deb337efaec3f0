"""Tracks whether a node accepts requests and is ready, and if not, why.

    starting --open--> up <--a reason appears or clears--> refusing
         any of them --stop--> stopping

A node is *ready* if it is up and has also rejoined the cluster (kvnode.core.jobs.rejoin.progress).
It is *available* if it is up and reaches its quorums (kvnode.runtime.admin.quorum_reach). Neither
shows that another node may be stopped, which depends on the whole cluster (`status --can-stop`).

The HTTP probes, the gRPC health service, the metrics and the node's status all read this state, so
they never contradict each other. A component that can keep the node from serving registers a check
with `add_check`. A node that rejects every request is never reported as ready, and reading the
state has no side effects.
"""

from __future__ import annotations

from collections.abc import Callable

Reason = Callable[[], str]
"""Returns a short reason why the node cannot accept requests, or "" if it can.

It is called often and from other threads, so it must only read.
"""


class Readiness:
    """A node's readiness and liveness, for load balancers and supervisors."""

    def __init__(self) -> None:
        self._phase = "starting"
        self._doing = "the node is starting"
        self._reasons: list[Reason] = []
        self.progress = 0
        """A number that grows while the startup refills the node's data."""
        self.why_rejoining = ""
        """What the node lacks although it accepts requests, or "" once it has rejoined."""
        self.why_cut_off = ""
        """Why the node reaches too few quorums, or "" if it reaches enough."""
        self.is_live: Callable[[], bool] = lambda: True
        """Returns False if the process is stuck and only a restart helps.

        A starting node is live however long it takes, because a restart would only repeat the
        startup.
        """

    def begin(self, doing: str) -> None:
        """Record the current startup step, which is reported as the reason for not being ready."""
        self._doing = doing

    def open(self) -> None:
        """Mark the startup as complete."""
        self._phase = "up"

    def stop(self) -> None:
        """Mark the node as stopping. It accepts no new requests."""
        self._phase, self._doing = "stopping", "the node is stopping"

    def add_check(self, reason: Reason) -> None:
        """Add a check. The node is not ready while the check returns a reason."""
        self._reasons.append(reason)

    @property
    def why_not(self) -> str:
        """The reason why the node does not accept requests, or "" if it does."""
        if self._phase != "up":
            return self._doing
        if not self.is_live():
            return "the node's event loop has been stalled for several seconds"
        return next(filter(None, (reason() for reason in self._reasons)), "")

    @property
    def why_not_ready(self) -> str:
        """The reason why the node is not ready, or "" if it is."""
        return self.why_not or self.why_rejoining

    @property
    def why_unavailable(self) -> str:
        """The reason why a load balancer should avoid the node, or "" if there is none."""
        return self.why_not or self.why_cut_off

    @property
    def state(self) -> str:
        """One of "starting", "up", "refusing" and "stopping"."""
        return "refusing" if self._phase == "up" and self.why_not else self._phase
