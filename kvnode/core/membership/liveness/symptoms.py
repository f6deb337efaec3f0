"""Recognizes the ailments of a node that still serves requests, from its counters.

An ailment counts once its symptom has shown in several recent samples, so a single hiccup is never
reported. It ends when the symptom has all but gone, so a borderline case does not fill the log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

SAMPLE_S = 1.0
_WINDOW, _ONSET = 20, 5
"""An ailment begins when this many of the latest samples have shown its symptom."""
_REPEATED = 2
"""A peer is avoided while at least this many samples show late heartbeats, and an ailment ends when
fewer samples show its symptom. Avoidance begins before the ailment does, because a command cannot
be withdrawn from a lossy node. A single outage of a peer is enough, so it has this weight.
"""
_MINUTE = 60
"""The number of samples over which the disk's stalls are counted."""
_STALLS, _LONG_STALLS = 3, 2
"""A disk keeps stalling if it has had either number of stalls within a minute."""
_CLOCK_MS = 3_000
"""A larger difference between two clocks is a symptom, until it has shrunk to half of this."""
_RUN_SHARE = 0.15
"""A process that gets more of a core than this is busy rather than starved."""
_STOPPED_SHARE, _WAITED_SHARE = 0.2, 0.8


class Delays(NamedTuple):
    """How often a peer has answered a heartbeat late, or was marked down for not responding."""

    late_echoes: int = 0
    silences: int = 0


class Counters(NamedTuple):
    """A node's totals since it started.

    Attributes:
        elapsed_s: The time on a monotonic clock.
        ran_s: The CPU time of the process.
        waited_s: The time for which the event loop was ready to run, but had no CPU.
        stopped_s: The time by which the event loop's timers were late.
        syncs: The completed syncs of the write-ahead log.
        slow_syncs: The syncs that kvnode.core.membership.liveness.disk_stall counts as slow.
        fetched_keys: The keys for which anti-entropy has brought a peer's record to this node.
        delays: The delays of each watched peer, by its id.
        stalls: The stalls of the disk, including brief ones.
        long_stalls: The stalls that lasted for `silence_ms`.
    """

    elapsed_s: float
    ran_s: float
    waited_s: float
    stopped_s: float
    syncs: int
    slow_syncs: int
    fetched_keys: int
    delays: Mapping[str, Delays]
    stalls: int = 0
    long_stalls: int = 0


class Symptom:
    """One symptom's recent history. `is_lasting` is the verdict."""

    def __init__(self) -> None:
        self._seen: deque[int] = deque(maxlen=_WINDOW)
        self.is_lasting = False

    @property
    def is_seen(self) -> bool:
        """Whether any recent sample has shown the symptom."""
        return any(self._seen)

    @property
    def is_repeated(self) -> bool:
        """Whether several recent samples have shown the symptom."""
        return sum(self._seen) >= _REPEATED

    def note(self, weight: int) -> None:
        """Add a sample, in which the symptom counts `weight` times."""
        self._seen.append(weight)
        self.is_lasting = self.is_repeated if self.is_lasting else sum(self._seen) >= _ONSET


class Symptoms:
    """The symptoms of one node. Call `sample` every `SAMPLE_S` seconds."""

    def __init__(self, first: Counters) -> None:
        self._last = first
        self.starved, self.slow_disk, self.behind = Symptom(), Symptom(), Symptom()
        self.slow_links: dict[str, Symptom] = {}
        self._stalls: deque[tuple[int, int]] = deque(maxlen=_MINUTE)
        self.stalls = 0
        """The disk's stalls in the last minute, or 0 if they are too few to be an ailment."""
        self._clock = Symptom()
        self.clock_ahead_ms: dict[str, int] = {}
        """If this node's clock is off, how far it is ahead of each peer that disagrees with it."""

    def slow_peers(self) -> list[str]:
        """Return the peers that keep responding late. If most do, the fault is this node's."""
        links = self.slow_links
        repeated = [peer for peer in links if links[peer].is_repeated]
        lasting = [peer for peer in repeated if links[peer].is_lasting]
        return next((slow for slow in (repeated, lasting) if 2 * len(slow) <= len(links)), [])

    def sample(self, now: Counters) -> None:
        """Judge the period since the previous sample."""
        last, self._last = self._last, now
        period_s = now.elapsed_s - last.elapsed_s
        is_starved = now.ran_s - last.ran_s < _RUN_SHARE * period_s and (
            now.stopped_s - last.stopped_s > _STOPPED_SHARE * period_s
            or now.waited_s - last.waited_s > _WAITED_SHARE * period_s
        )
        self.starved.note(is_starved)
        # Everything looks slow to a starved process.
        slow, syncs = now.slow_syncs - last.slow_syncs, now.syncs - last.syncs
        self.slow_disk.note(not is_starved and 2 * slow >= syncs > 0)
        new = now.stalls - last.stalls, now.long_stalls - last.long_stalls
        self._stalls.append((0, 0) if is_starved else new)
        stalls, long_stalls = map(sum, zip(*self._stalls, strict=True))
        is_stalling = self.stalls or stalls >= _STALLS or long_stalls >= _LONG_STALLS
        self.stalls = stalls if is_stalling else 0
        self.behind.note(now.fetched_keys > last.fetched_keys)
        self._sample_links(last.delays, now.delays, is_starved=is_starved)

    def _sample_links(
        self, before: Mapping[str, Delays], now: Mapping[str, Delays], *, is_starved: bool
    ) -> None:
        # Requests avoid a slow peer, which may thus cease to be watched. Its history fades out.
        fading = {peer: symptom for peer, symptom in self.slow_links.items() if symptom.is_seen}
        self.slow_links = fading | {peer: self.slow_links.get(peer) or Symptom() for peer in now}
        for peer, symptom in self.slow_links.items():
            old, new = before.get(peer), now.get(peer)
            if is_starved or old is None or new is None:
                symptom.note(0)
            elif new.silences > old.silences:
                symptom.note(_REPEATED)
            else:
                symptom.note(new.late_echoes > old.late_echoes)

    def compare_clocks(self, ahead_ms: Mapping[str, int]) -> None:
        """Judge the clock, given how far it is ahead of each reachable peer's, once per sample.

        It is off if it differs from most of them in the same direction. In an even split that
        holds for both sides.
        """
        least_ms = _CLOCK_MS // 2 if self.clock_ahead_ms else _CLOCK_MS
        earlier = {peer: ms for peer, ms in ahead_ms.items() if ms > least_ms}
        later = {peer: ms for peer, ms in ahead_ms.items() if ms < -least_ms}
        rivals = max(earlier, later, key=len)
        is_off = 2 * len(rivals) > len(ahead_ms)
        self._clock.note(is_off)
        self.clock_ahead_ms = rivals if is_off and self._clock.is_lasting else {}
        if not is_off:
            self._clock = Symptom()
