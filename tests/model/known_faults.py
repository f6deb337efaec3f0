"""Faults of the product that are known and not fixed yet.

The steps avoid each fault for as long as it is listed here; they ask with `Layout.avoids(name)`.
Delete an entry when its fault is fixed, and the test checks the correct behaviour from then on.
`python -m tests.model --include NAME` does the same for one run.
"""

from __future__ import annotations

KNOWN_FAULTS = {
    "restore-applies-default-ttl": "A restore gives the keyspace's TTL to values that had none.",
    "restore-cannot-resume": "An interrupted restore cannot be run again: the keyspace is in use.",
    "backup-fails-on-drop": "A backup of all keyspaces fails if one is dropped meanwhile.",
    "limit-is-slow-behind-deletes": "A range with a small limit takes a request per deleted key.",
}
