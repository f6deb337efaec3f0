"""Faults of the product that are known and not fixed yet.

The steps avoid each fault for as long as it is listed here; they ask with `Layout.avoids(name)`.
Delete an entry when its fault is fixed, and the test checks the correct behaviour from then on.
`python -m tests.model --include NAME` does the same for one run.
"""

from __future__ import annotations

KNOWN_FAULTS = {
    "limit-is-slow-behind-deletes": "A range with a small limit takes a request per deleted key.",
}
