"""The state of one round: the calls that it has seen, and the one that is to fail."""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvclient._base.key_names import Name
from kvclient._calls.pipeline import Pipeline
from kvclient._routing.operation import Operation
from kvclient.testing.call_faults import callers
from kvclient.testing.call_faults.calls import Call, Site
from kvclient.testing.call_faults.outcomes import Outcome
from kvproto.transport.tls import TLS


class Failure(NamedTuple):
    """One way in which one call can fail."""

    call: Call
    outcome: Outcome


class Script:
    """Decides the outcome of each call of a round. It is thread-safe.

    Attributes:
        planned: The failure to inject. After the injection, its call has this round's keys.
        has_fired: Whether the failure has been injected.
        possible: All failures that the calls so far could have had.
        last_writes: The latest write of each caller.
        repetitions: The number of requests from each site.
        late_writes: The writes to deliver at the end of the block.
        credentials: Those of the client whose call has failed. Its late writes have its rights.
    """

    def __init__(self, cluster_id: object, planned: Failure | None) -> None:
        self.planned = planned
        self.has_fired = False
        self.possible: list[Failure] = []
        self.last_writes: dict[callers.Caller, Call] = {}
        self.repetitions = Counter[Site]()
        self.late_writes: list[Operation | Pipeline] = []
        self.credentials: TLS | None = None
        self._interrupted_scan: Site | None = None
        self._scope = (cluster_id, os.getpid())
        self._lock = threading.Lock()

    def covers(self, cluster_id: object) -> bool:
        """Return whether this process's calls to a cluster belong to the round."""
        return self._scope == (cluster_id, os.getpid())

    def drop_late_writes(self, has_ended: Callable[[Operation | Pipeline], bool]) -> None:
        """Forget the late writes that can no longer have an effect."""
        with self._lock:
            self.late_writes[:] = [each for each in self.late_writes if not has_ended(each)]

    def decide(
        self, site: Site, keys: Sequence[Name], outcomes: Sequence[Outcome]
    ) -> Outcome | None:
        """Record a call that can have `outcomes`. Return its outcome, or None to let it run."""
        with self._lock:
            self.repetitions[site] += 1
            call = Call(site, self.repetitions[site], keys)
            self.possible += [Failure(call, outcome) for outcome in outcomes]
            if Outcome.CRASH_BEFORE in outcomes:
                self.last_writes[callers.current.get()] = call
            if site == self._interrupted_scan:
                self._interrupted_scan = None
                return Outcome.REFUSED
            if self.planned is None or self.planned.call != call:
                return None
            self.planned, self.has_fired = self.planned._replace(call=call), True
            if self.planned.outcome is Outcome.INTERRUPTED:
                self._interrupted_scan = site
            return self.planned.outcome
