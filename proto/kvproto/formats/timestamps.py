"""The layout of a write's timestamp, and the rule for repeating a write with a higher one.

The side that assigns a timestamp applies that rule: the Python client for its writes, and a node
for the requests that it executes on behalf of callers. Each side has
its own hybrid logical clock (HLC), because a client follows the nodes' time and not its machine's.
"""

from __future__ import annotations

LOGICAL_BITS = 16
"""A timestamp has 64 bits: milliseconds since 1970, followed by this many bits that order the
events within one millisecond.
"""
CONCURRENCY_WINDOW_MS = 10_000
"""The longest time in ms that a write is assumed to take. If two timestamps differ by more, the
older write finished before the newer one began, and its votes are ignored.
"""


def ms_of_hlc(hlc: int) -> int:
    """Return the Unix time of a timestamp, in milliseconds."""
    return hlc >> LOGICAL_BITS


def are_votes_counted(timestamp: int, newest: int) -> bool:
    """Return whether the votes for a version count, given the newest sibling's timestamp."""
    return ms_of_hlc(timestamp) >= ms_of_hlc(newest) - CONCURRENCY_WINDOW_MS


def should_restamp(newer: int, *, is_explicit: bool, is_first_attempt: bool) -> bool:
    """Return whether an acknowledged write must be repeated with a new id and a higher timestamp.

    Otherwise a write from a slow clock would lose to one that was acknowledged before it began.

    Args:
        newer: The timestamp of a newer version that the write did not replace, or 0.
        is_explicit: The write has an explicit context, so it is meant to replace nothing else.
        is_first_attempt: The write was neither retried, hedged nor restamped before. After a retry
            or a hedge, the newer version may be an overwrite or a delete of the write's own first
            attempt. One restamp is enough to pass every write acknowledged before this one began,
            and on a contended key there would always be a still newer version.
    """
    return newer > 0 and is_first_attempt and not is_explicit
