"""Decides when a test that is skipped for a missing capability counts as a failure.

Some tests need a capability of the machine, such as permission to mount a small disk, and are
skipped without it. When `.ci/run`, which sets `KVNODE_NEEDS_ARE_MET`, runs as root, such a skip is
a failure. Otherwise a test could drop out of CI unnoticed.

The reason of such a skip, and of no other, begins with "needs", as in `kvclient.testing.probes`.
Tests that only take too long, or that use programs which CI does not install, may be skipped
anywhere. tests/conftest.py checks every skip.
"""

from __future__ import annotations

import os

VARIABLE = "KVNODE_NEEDS_ARE_MET"


def is_promised(reason: str) -> bool:
    """Return whether a test that was skipped for this reason is required to run here."""
    is_complete = os.environ.get(VARIABLE, "") not in ("", "0") and os.geteuid() == 0
    return is_complete and reason.startswith("needs ")
