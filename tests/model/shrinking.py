"""Shortens a failing sequence by running parts of it.

Every attempt starts a cluster, so the number of attempts matters more than a minimal result. The
shrinker first guesses which steps are relevant, then removes ever smaller chunks. It stops when its
budget is spent, and always returns a sequence that was seen to fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from tests.model.steps.base import Step
from tests.model.steps.keyspaces import CreateKeyspace
from tests.model.values import LARGE_COLLECTION as LARGE

Reproduce = Callable[[list[Step]], list[Step] | None]
"""Runs steps. If they fail in the same way, returns those that ran; otherwise None."""


def shrink(
    steps: Sequence[Step], reproduce: Reproduce, has_budget: Callable[[], bool]
) -> list[Step]:
    """Return a subsequence of `steps` that fails in the same way."""
    best = list(steps)

    def attempt(candidate: list[Step]) -> bool:
        nonlocal best
        if not candidate or len(candidate) >= len(best) or not has_budget():
            return False
        ran = reproduce(candidate)
        if ran is None:
            return False
        # The executor appends a final step of its own, which must not make the sequence grow.
        best = ran if len(ran) <= len(candidate) else candidate
        return True

    for guess in _guesses():
        attempt(guess(best))
    size = len(best) // 2
    while size and has_budget():
        start = 0
        while start < len(best):
            if not attempt(best[:start] + best[start + size :]):
                start += size
        size = min(size // 2, len(best) // 2) if size > 1 else 0
    return best


def _guesses() -> Iterator[Callable[[list[Step]], list[Step]]]:
    """Yield filters that often keep a failure.

    They keep the last steps, the steps on the large collection, one key's steps, and all writes.
    """
    yield lambda steps: [s for s in steps[:-8] if isinstance(s, CreateKeyspace)] + steps[-8:]
    yield lambda steps: [s for s in steps if getattr(s, "collection", LARGE) == LARGE]
    for name in ("keyspace", "collection", "key"):
        yield lambda steps, name=name: _sharing(steps, name)
    yield lambda steps: [step for step in steps[:-1] if not step.is_read] + steps[-1:]


def _sharing(steps: list[Step], name: str) -> list[Step]:
    """Return the steps that lack a field or agree in it with the last step."""
    wanted = getattr(steps[-1], name, None)
    return [step for step in steps if wanted is None or getattr(step, name, wanted) == wanted]
