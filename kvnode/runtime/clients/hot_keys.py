"""Which keys clients ask this node for most: counted by samples.

Every eighth operation is looked at, so a key that stands out does so here, and one that is asked
for now and then may not show. Laws: a frame costs a step, and one more for each sample; what is
kept is bounded, and gone after two spans of time.
Tests: tests/unit/runtime/clients/test_hot_keys.py. Left out: when a span is over
(kvnode.runtime.admin.web_ui.activity).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from kvnode.core.keys import StorageKey
from kvnode.core.messages import ClientGet, ClientPut

STRIDE = 8
_KEYS_MAX = 4_096


class HotKeys:
    """Samples of what clients asked for lately."""

    def __init__(self) -> None:
        self._now: dict[StorageKey, int] = {}
        self._before: dict[StorageKey, int] = {}
        self._skip = 0

    def note(self, operations: Sequence[ClientGet] | Sequence[ClientPut]) -> None:
        """Look at some of these."""
        place, count = self._skip, len(operations)
        while place < count:
            key = operations[place].key
            self._now[key] = self._now.get(key, 0) + 1
            place += STRIDE
        self._skip = place - count
        if len(self._now) > _KEYS_MAX:  # those seen once will not be among the busiest
            self._now = {key: times for key, times in self._now.items() if times > 1}

    def begin_span(self) -> None:
        """Forget the span before the one that ends."""
        self._before, self._now = self._now, {}

    def busiest(self, count: int) -> list[tuple[StorageKey, int]]:
        """Return keys, and about how often they were asked for in this span and the one before."""
        both = Counter(dict(self._before)) + Counter(dict(self._now))
        return [(key, STRIDE * times) for key, times in both.most_common(count) if times > 1]
