"""The state of one round: the calls that it has seen, and the one that is to fail."""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from kvclient._base.key_names import Name
from kvclient._calls.commands import Pipeline
from kvclient._routing.operation import Operation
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
        repetitions: The number of requests from each site.
        late_writes: The writes to deliver at the end of the block.
        credentials: Those of the client whose call has failed. Its late writes have its rights.
    """

    def __init__(self, cluster_id: object, planned: Failure | None) -> None:
        self.planned = planned
        self.has_fired = False
        self.possible: list[Failure] = []
        self.repetitions = Counter[Site]()
        self.late_writes: list[Operation | Pipeline] = []
        self.credentials: TLS | None = None
        self._interrupted_scan: Site | None = None
        self._scope = (cluster_id, os.getpid())
        self._lock = threading.Lock()

    def covers(self, cluster_id: object) -> bool:
        """Return whether this process's calls to a cluster belong to the round."""
        return self._scope == (cluster_id, os.getpid())

    def decide(
        self, site: Site, keys: Sequence[Name], outcomes: Sequence[Outcome]
    ) -> Outcome | None:
        """Record a call that can have `outcomes`. Return its outcome, or None to let it run."""
        with self._lock:
            self.repetitions[site] += 1
            call = Call(site, self.repetitions[site], keys)
            self.possible += [Failure(call, outcome) for outcome in outcomes]
            if site == self._interrupted_scan:
                self._interrupted_scan = None
                return Outcome.REFUSED
            if self.planned is None or self.planned.call != call:
                return None
            self.planned, self.has_fired = self.planned._replace(call=call), True
            if self.planned.outcome is Outcome.INTERRUPTED:
                self._interrupted_scan = site
            return self.planned.outcome
