"""What the reads and writes of one Redis command share, so that the command is applied whole."""

from __future__ import annotations

from typing import NamedTuple


class Moment(NamedTuple):
    """The time and the space as a command, a transaction or a script found them when it began."""

    at_ms: int = 0
    """The time by which its requests judge whether a key has expired. 0 stands for the present."""
    is_admitted: bool = False
    """Whether its writes proceed although the space has run out (kvnode.core.replica.space)."""
    accepts_loss: bool = False
    """Whether it only writes, and so takes a key that may have been lost for absent."""


PRESENT = Moment()
"""The moment of a request that stands alone."""
