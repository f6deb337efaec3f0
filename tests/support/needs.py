"""Decides when a skipped test counts as a failure.

Some tests need a program or a capability of the machine, such as redis-server or permission to
mount a small disk, and are skipped without it. When `.ci/run`, which sets `KVNODE_NEEDS_ARE_MET`,
runs as root, every skip is a failure, so that no test drops out of CI unnoticed.

The only exception is a reason that begins with "runs only", for a test that belongs to a soak or to
another platform. A test whose program CI does not install is marked `long`.
tests/conftest.py checks every skip.
"""

from __future__ import annotations

import os

VARIABLE = "KVNODE_NEEDS_ARE_MET"


def is_promised(reason: str) -> bool:
    """Return whether a test that was skipped for this reason is required to run here."""
    is_complete = os.environ.get(VARIABLE, "") not in ("", "0") and os.geteuid() == 0
    return is_complete and not reason.startswith("runs only ")
