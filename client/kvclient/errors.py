"""The client's errors, classified by what the caller can conclude from them.

The outcome `not applied` is reported only if a request certainly had no effect; any other failed
write is `uncertain`. Every error can be copied and pickled, so that it can leave a worker process.

Programming mistakes are not KVErrors: an argument of the wrong type raises TypeError, and using a
closed client raises RuntimeError.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from inspect import isawaitable
from typing import Any, ClassVar, Literal, TypeVar

from kvproto.formats.reasons import Reason

Outcome = Literal["ok", "not applied", "uncertain"] | None


@dataclass(frozen=True, slots=True)
class Reply:
    """One node's response to one attempt.

    Attributes:
        node: The node's id, or its address if the id is not known yet.
        answer: The response, such as `acknowledged`, `refused: …`, `unreached` or `pending`.
        after_ms: The time since the attempt started.
    """

    node: str
    answer: str
    after_ms: float


class KVError(Exception):
    """The base class of all errors that the store reports.

    Attributes:
        outcome: `not applied` if the request certainly had no effect (this includes refused reads),
            `uncertain` if a write may be or become visible, or None for a read that timed out or
            found damaged data.
        retry_safe: Whether the same call can safely be repeated.
        replies: What each node responded, and when.
        reason: A code for the specific cause, such as `too_many_siblings`, or else `other`.
    """

    default_outcome: ClassVar[Outcome] = None
    default_retry_safe: ClassVar[bool] = False

    _reason = Reason.OTHER.value  # A plain string lets other versions unpickle the error.

    def __init__(
        self, message: str, *, outcome: Outcome = None, replies: tuple[Reply, ...] = ()
    ) -> None:
        super().__init__(message)
        self.outcome: Outcome = outcome or self.default_outcome
        self.retry_safe: bool = self.default_retry_safe
        self.replies = replies

    @property
    def reason(self) -> Reason:
        """The specific cause of the error."""
        try:
            return Reason(self._reason)
        except ValueError:  # A later version has pickled the error.
            return Reason.OTHER

    @reason.setter
    def reason(self, reason: Reason) -> None:
        self._reason = str(reason)


_Error = TypeVar("_Error", bound=KVError)


def with_reason(error: _Error, reason: Reason) -> _Error:
    """Set the reason of an error, and return the error."""
    error.reason = reason
    return error


class InvalidRequest(KVError):
    """The request is invalid, and repeating it unchanged cannot succeed."""

    default_outcome = "not applied"


class WrongType(InvalidRequest):
    """The key has another type than the call needs, as when `get` finds a hash.

    Use the calls for that type, such as those of `db.hash(key)`.

    Attributes:
        key: The typed key that `items` or `rows` has met, or None if another call raised the error.
    """

    key: bytes | None = None


class UnknownKeyspace(KVError):
    """The cluster has no keyspace of that name."""

    default_outcome = "not applied"


class Unavailable(KVError):
    """Too few nodes could be reached. The request had no effect.

    If a collection's `clear` or `delete_range` has deleted some entries, `outcome` is `uncertain`.
    """

    default_outcome = "not applied"
    default_retry_safe = True


class ClusterReplaced(Unavailable):
    """Another cluster now runs at the client's addresses. Create a new client to use that one.

    This happens after a cluster was deleted and created again. The request had no effect.
    """


class CursorExpired(KVError):
    """Changes after a cursor of the change feed may be gone. Start again with a snapshot."""

    default_outcome = "not applied"


class IndexIncomplete(KVError):
    """A table's index is new or has changed, so it may lack records. Call `build_indexes` once."""

    default_outcome = "not applied"


class StalePlan(KVError):
    """The topology has changed since the plan was made. Request a new plan."""

    default_outcome = "not applied"


class ChangeCancelled(KVError):
    """Rebalancing has ended without completing a change, which was cancelled or superseded.

    The message says how the cluster differs from the request. A part of the change may remain.
    """


MAY_HAVE_APPLIED = "the write may have been applied: "
"""Precedes the cause in the message of a conditional write's `Uncertain`."""


class Uncertain(KVError):
    """A write was not acknowledged in time. It may have been applied, or may be applied later.

    Call `resolve` to complete the write. A repeated call would be a new write: a put or a delete
    could replace another client's later value, and an increment, a push or a pop could apply twice.

    Writes to typed keys can be resolved too, except for a list's `remove`, `trim` and assignment,
    and scripts. Those are applied at most once, so read the key to find out. Repeat a collection's
    `delete_range`, and a change of the cluster, its keyspaces or its users.

    Attributes:
        entry: The entry that an uncertain `claim` may have removed. None after other calls.
        resolver: The function behind `resolve`, which takes the timeout. It is None after a call
            that cannot be resolved, and in a copied or unpickled error.
    """

    default_outcome = "uncertain"
    default_retry_safe = True

    entry: Any = None
    resolver: Callable[[float | None], Any] | None = None

    def resolve(self, *, timeout: float | None = None) -> Any:
        """Complete the write, and return its result. With an AsyncClient, use `aresolve`.

        The request has the identity of the original one, so the write takes effect at most once,
        and counts as older than the writes that began after it. A conditional write that has not
        taken effect yet does so only if its condition holds now. You can call this repeatedly.

        Resolve soon. A key remembers the outcomes of its last 256 conditional writes, for a minute.
        Any other write can be resolved for half of `max_skew_ms`, which is 30 seconds by default.

        Args:
            timeout: Seconds for this call, including retries. Defaults to the client's timeout.

        Returns:
            What the original call would have returned.

        Raises:
            ConditionFailed: The conditional write was not applied, and never will be.
            Uncertain: The outcome is still unknown. If the `reason` is `too_late_to_resolve`,
                nothing was sent, and further calls cannot succeed. Neither can they for a copied or
                unpickled error.
        """
        if self.resolver is None:
            error = Uncertain(
                f"{self} (this call cannot be resolved, or this is a copy of its error)",
                replies=self.replies,
            )
            error.retry_safe, error.entry = self.retry_safe, self.entry
            raise error
        return self.resolver(timeout)

    async def aresolve(self, *, timeout: float | None = None) -> Any:  # noqa: ASYNC109
        """Do as `resolve`, for an AsyncClient.

        `await error.resolve()` does the same, but hides a missing `await` from type checkers.

        Args:
            timeout: Seconds for this call, including retries. Defaults to the client's timeout.

        Returns:
            What the original call would have returned.

        Raises:
            ConditionFailed: The conditional write was not applied, and never will be.
            Uncertain: The outcome is still unknown.
        """
        result = self.resolve(timeout=timeout)
        return await result if isawaitable(result) else result

    def __reduce__(self) -> tuple[Any, ...]:
        # The resolver refers to the client, which cannot leave its process.
        state = {name: value for name, value in self.__dict__.items() if name != "resolver"}
        return type(self), self.args, state


def unrepeatable(error: Uncertain) -> Uncertain:
    """Mark and return the error of a call that could take effect twice if it were repeated."""
    error.retry_safe = False
    return error


def too_late_to_resolve(age_ms: int, max_skew_ms: int) -> Uncertain | None:
    """Return the error of `resolve` if a write is too old to be sent again, or else None.

    Nodes keep a tombstone for at least `max_skew_ms`. An older write could undo a later delete, so
    the limit is half of that, which leaves the other half for clock errors and the request itself.
    """
    if age_ms <= max_skew_ms // 2:
        return None
    error = Uncertain(
        f"it is too late to resolve this write, which began {age_ms / 1000:,.1f} s ago (the limit "
        f"is {max_skew_ms / 2000:,.1f} s); nothing was sent, so read the key to find out what it "
        "holds"
    )
    return with_reason(error, Reason.TOO_LATE_TO_RESOLVE)


class ConditionFailed(KVError):
    """The condition of a `put_if` or `delete_if` did not hold. The write had no effect.

    Attributes:
        version: The key's version when the condition was checked, or 0 if the key was absent.
        value: The key's value at that time. It is None if the key was absent, and can also be None
            after a retry, because nodes record only the version. A typed view decodes it.
    """

    default_outcome = "not applied"

    def __init__(
        self,
        message: str,
        *,
        version: int = 0,
        value: Any = None,
        outcome: Outcome = None,
        replies: tuple[Reply, ...] = (),
    ) -> None:
        super().__init__(message, outcome=outcome, replies=replies)
        self.version = version
        self.value = value


class LockTimeout(KVError):
    """Another client held a lock for as long as `lock` was allowed to wait."""

    default_outcome = "not applied"
    default_retry_safe = True


class LockLost(KVError):
    """A lease ended before it was released, so another client may have held the lock meanwhile."""


class Timeout(KVError):
    """A read was not answered in time, or `modify` or `wait_converged` reached its timeout.

    Nothing was written.
    """

    default_retry_safe = True


class Overloaded(KVError):
    """The client or a node refused the request because of load.

    Attributes:
        retry_after: Seconds to wait before trying again.
    """

    default_outcome = "not applied"
    default_retry_safe = True

    def __init__(
        self,
        message: str,
        *,
        retry_after: float = 0.0,
        outcome: Outcome = None,
        replies: tuple[Reply, ...] = (),
    ) -> None:
        super().__init__(message, outcome=outcome, replies=replies)
        self.retry_after = retry_after


class StorageFull(KVError):
    """The key's replicas have too little free disk or memory, or its keyspace is at `max_bytes`."""

    default_outcome = "not applied"
    default_retry_safe = True


class CorruptData(KVError):
    """The replicas that were read hold damaged data, which was not returned.

    If damage may have destroyed the key on all replicas, this lasts until an operator runs
    `kvnode restore --missing` or `kvnode recover`.
    """

    default_retry_safe = True


class DecodeError(KVError):
    """A typed view read a value that is not in its format, or a key that is not UTF-8.

    The data is not damaged: the view's `raw` returns it as bytes.

    Attributes:
        key: The key concerned.
        value: The stored bytes of a hash's value or a list's item, which a pop has removed by then.
            None after other calls.
        page: After a call of `page`, the `Page` with the other rows and the next token. None after
            other calls.
    """

    key: bytes = b""
    value: bytes | None = None
    page: Any = None


class IncomparableBound(DecodeError, TypeError):
    """A table's query cannot compare its `start` or `end` with the order of a record.

    They have different types, or only one of them has a time zone. `key` is that of the record.
    """


class Unauthenticated(KVError):
    """Authentication failed: the credentials are missing or wrong."""

    default_outcome = "not applied"


class PermissionDenied(KVError):
    """The user is authenticated, but lacks the permission for this request.

    `outcome` is `uncertain` if an earlier attempt of the same write may have been applied. That can
    have happened only if the user's permissions changed during the call.
    """

    default_outcome = "not applied"


def denied_in_doubt(message: str, replies: tuple[Reply, ...]) -> PermissionDenied:
    """Return the PermissionDenied error for a write that another attempt may already have
    applied.
    """
    text = (
        f"{message} (if the user's permissions were changed just now, another attempt of this "
        "write may have taken effect)"
    )
    return PermissionDenied(text, outcome="uncertain", replies=replies)


class PartialFailure(KVError):
    """Some operations of a batch failed.

    Attributes:
        results: The result or error of each key, under the key as the caller gave it.
        errors: The errors of the keys that failed.
    """

    def __init__(self, results: Mapping[Any, object]) -> None:
        self.results: dict[Any, object] = dict(results)
        self.errors = {key: x for key, x in self.results.items() if isinstance(x, KVError)}
        first = next(iter(self.errors.values()), None)
        super().__init__(
            f"{len(self.errors):,} of {len(self.results):,} keys failed; the first: {first}",
            outcome=_worst(self.errors.values()),
        )
        self.retry_safe = all(error.retry_safe for error in self.errors.values())

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.results,), self.__dict__


class MultipleValues(KVError):
    """A key has siblings that the application must merge, because of its keyspace or `update`.

    Attributes:
        values: The concurrent values, newest first. A typed view decodes them.
        context: Put the merged value with this context to replace all of them.
        key: The key concerned if a listing raised the error, otherwise None.
        collection: The name of the collection if `key` is one of its entries, otherwise None.
    """

    def __init__(self, values: tuple[bytes, ...], context: bytes) -> None:
        super().__init__(f"{len(values)} concurrent values; merge them and put with the context")
        self.values: tuple[Any, ...] = values
        self.context = context
        self.key: bytes | None = None
        self.collection: bytes | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.values, self.context), self.__dict__


def _worst(errors: Iterable[KVError]) -> Outcome:
    outcomes = {error.outcome for error in errors}
    if "uncertain" in outcomes:
        return "uncertain"
    return "not applied" if "not applied" in outcomes else None
