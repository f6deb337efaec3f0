"""Makes client calls, and decides which errors are acceptable.

While a keyspace has its quorums, a call may fail only for a while, as it can on a busy machine. It
is repeated, and the run fails if it still fails after `RETRY_TIMEOUT_S`. While a keyspace lacks a
quorum, a call is made once with a short timeout and may fail. In both cases the model is given
every attempt that may have had an effect, and none that was reported as not applied.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import kvclient
from tests.model.clients import Clients
from tests.model.reference.failure import Failure
from tests.model.reference.model import Attempt, Model, Place
from tests.model.reference.versions import Interval

RETRY_TIMEOUT_S = 60.0
_HOPELESS_TIMEOUT_S = 0.4
_RETRY_PAUSE_S = 0.2
_TRANSIENT = (kvclient.Unavailable, kvclient.Uncertain, kvclient.Timeout, kvclient.Overloaded)

Call = Callable[[Any, float | None], Any]
"""Takes a keyspace or collection of a client, and the `timeout` to pass on."""
Rule = Callable[[Any, Attempt], None]
"""Takes a call's result, or its error if the attempt was not acknowledged."""


class NoQuorum(Exception):
    """A call failed while its keyspace lacked a quorum. The rest of the step is left out."""


def is_transient(error: BaseException) -> bool:
    if isinstance(error, kvclient.PartialFailure):
        return all(map(is_transient, error.errors.values()))
    return isinstance(error, _TRANSIENT)


class Caller:
    """Makes the calls of all steps."""

    def __init__(
        self,
        clients: Clients,
        model: Model,
        check_health: Callable[[], None],
        notes: Counter[str],
        retry_timeout_s: float = RETRY_TIMEOUT_S,
    ) -> None:
        self._clients = clients
        self._model = model
        self._check_health = check_health
        self._notes = notes
        self._retry_timeout_s = retry_timeout_s

    def read(
        self, client: str, place: Place, call: Call, *, may_fail: bool = False
    ) -> tuple[Any, Attempt]:
        """Return the result of a read and its circumstances. Raises: NoQuorum, Failure.

        With `may_fail`, the call is treated as if its keyspace lacked a quorum.
        """
        return self._call(client, place, call, None, may_fail=may_fail)

    def write(
        self, client: str, place: Place, call: Call, rule: Rule, *, may_fail: bool = False
    ) -> Any:
        """Make a write and apply its rule to the model. Raises: NoQuorum, Failure."""
        result, attempt = self._call(client, place, call, rule, may_fail=may_fail)
        rule(result, attempt)
        return result

    def insist(self, what: str, call: Callable[[], Any]) -> Any:
        """Repeat a call until it raises no transient error. Raises: Failure."""
        deadline = time.monotonic() + self._retry_timeout_s
        while True:
            try:
                return call()
            except kvclient.KVError as error:
                if not is_transient(error):
                    raise
                self._check_health()
                if time.monotonic() > deadline:
                    details = f"{what} still fails after {self._retry_timeout_s:.0f} s: {error!r}"
                    raise Failure("no service", details) from error
                self._notes[f"repeated after {type(error).__name__}"] += 1
                time.sleep(_RETRY_PAUSE_S)

    def _call(
        self, client: str, place: Place, call: Call, rule: Rule | None, *, may_fail: bool
    ) -> tuple[Any, Attempt]:
        if self._model.layout.is_available(place.keyspace) and not may_fail:
            what = f"a call in keyspace {place.keyspace}"
            return self.insist(what, lambda: self._attempt(client, place, call, rule, None))
        try:
            return self._attempt(client, place, call, rule, _HOPELESS_TIMEOUT_S)
        except kvclient.KVError as error:
            if not is_transient(error):
                raise
            self._notes[f"{type(error).__name__} without a quorum"] += 1
            raise NoQuorum from error

    def _attempt(
        self, client: str, place: Place, call: Call, rule: Rule | None, timeout: float | None
    ) -> tuple[Any, Attempt]:
        target = self._clients.get(client).keyspace(place.keyspace)
        if place.collection:
            target = target.collection(place.collection)
        began, repeats = time.time(), self._clients.repeats(client)

        def attempt(*, is_acknowledged: bool) -> Attempt:
            was_retried = self._clients.repeats(client) != repeats
            if rule is not None and (was_retried or not is_acknowledged):
                self._model.disturb()
            during = Interval(began, time.time())
            return Attempt(during, is_acknowledged, was_retried, self._clients.session(client))

        try:
            return call(target, timeout), attempt(is_acknowledged=True)
        except kvclient.KVError as error:
            is_partial = isinstance(error, kvclient.PartialFailure)
            if rule is not None and (is_partial or error.outcome == "uncertain"):
                rule(error, attempt(is_acknowledged=False))
            raise
