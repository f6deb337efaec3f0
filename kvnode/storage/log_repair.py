"""Repairs a store's write-ahead logs, its manifest and the file that names the manifest.

A single flipped bit is corrected, so nothing is lost. After worse damage, a log loses only the
batches that cannot be read. A manifest is of no use without all its records, so it is then left as
it is.

Invariants:
- Before a log loses a batch, the loss is recorded (kvnode.storage.damage), and a copy of the log is
  kept (kvnode.storage.old_stores).
- Files are replaced atomically.
"""

from __future__ import annotations

import logging
from pathlib import Path

from kvnode.storage.damage import add_loss
from kvnode.storage.durable import write_file
from kvnode.storage.old_stores import keep_file
from kvnode.storage.wal_format import LOGS, current_manifest, encode_records, read_records

log = logging.getLogger(__name__)


def repair_logs(store: Path) -> bool:
    """Repair the logs and the manifest of a store that is not open. Return whether any changed.

    This takes about 0.2 s per megabyte, so call it only if there is a sign of damage.
    """
    is_changed = _repair_current(store)
    manifest = current_manifest(store)
    for file in filter(None, (manifest, *sorted(store.glob(LOGS)))):
        contents = read_records(file)
        if contents.is_whole and contents.corrected:
            log.error("alarm file_corrected file=%s flipped_bits=%d", file.name, contents.corrected)
        elif contents.is_whole or file == manifest:
            continue
        else:
            add_loss(store, f"{file.name} is damaged, and some of its writes cannot be read")
            log.error("alarm log_damaged file=%s copy=%s", file.name, keep_file(store, file))
        write_file(file, encode_records(contents.records))
        is_changed = True
    return is_changed


def _repair_current(store: Path) -> bool:
    """Make CURRENT name the manifest. There are several only if a crash has interrupted a start."""
    manifests = [*store.glob("MANIFEST-*")]
    if len(manifests) != 1 or current_manifest(store) is not None:
        return False
    log.error("alarm file_corrected file=CURRENT")
    write_file(store / "CURRENT", f"{manifests[0].name}\n")
    return True
