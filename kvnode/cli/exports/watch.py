"""`kvnode watch`: prints a keyspace's change feed as JSON Lines.

The cursor file is replaced only after its page has been flushed. A run that continues from it may
therefore repeat changes, but skips none.
"""

from __future__ import annotations

import json
import os
import stat
import sys
from pathlib import Path
from typing import cast

import kvclient
from kvnode.cli import interrupts
from kvnode.cli.arguments import Arguments
from kvnode.cli.data.requests import opened
from kvnode.cli.errors import CommandError, UsageError
from kvnode.cli.exports.json_lines import is_text
from kvnode.cli.exports.rows import KEY, VALUE, Row, fields_of
from kvnode.storage.durable import sync_open, write_file
from kvproto.formats.reasons import Reason


def watch(arguments: Arguments) -> int:
    """Print the changes of the keys that begin with a prefix."""
    file: Path | None = arguments.cursor_file
    cursor = file.read_text("ascii", "replace").strip() if file and file.exists() else None
    with opened(arguments) as place:
        pages = cast("kvclient.Keyspace", place).watch(
            arguments.prefix,
            cursor=cursor or None,
            snapshot=arguments.snapshot,
            shard=arguments.shard,
            timeout=arguments.timeout,
        )
        try:
            for page in pages:
                sys.stdout.writelines(json.dumps(_fields(each)) + "\n" for each in page.changes)
                sys.stdout.flush()
                if file is not None:
                    _save(page.cursor, file)
                if page.caught_up and arguments.until_caught_up:
                    break
        except kvclient.CursorExpired as error:
            advice = "--snapshot and a new --cursor-file" if file else "--snapshot"
            raise CommandError(f"{error} (pass {advice})") from None
        except kvclient.InvalidRequest as error:
            if cursor and error.reason is Reason.INVALID_CURSOR:
                raise UsageError(f"{file}: {error}") from None
            raise
    return 0


def _save(cursor: str, file: Path) -> None:
    # After a power failure, the cursor must not be ahead of the output.
    if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
        sync_open(sys.stdout.fileno())
    write_file(file, cursor + "\n")
    interrupts.set_outcome(f"the same command continues from the cursor in {file}")


def _fields(change: kvclient.Change[bytes, bytes]) -> dict[str, object]:
    """Return a change as a JSON object, whose data fields are those of an export."""
    value = None if change.error else change.value
    row = Row(change.key, value or b"", change.expires_ms, change.collection or b"")
    fields: dict[str, object] = {"kind": change.kind, **fields_of(row, is_text)}
    if value is None:
        del fields[VALUE]
    if change.type:
        fields["type"] = change.type
    if change.expired:
        fields["expired"] = True
    if isinstance(change.error, kvclient.MultipleValues):
        fields["siblings"] = [_value_field(each) for each in change.error.values]
    elif change.error:
        fields["error"] = str(change.error)
    return fields


def _value_field(value: bytes) -> dict[str, str]:
    fields = fields_of(Row(b"", value), is_text)
    del fields[KEY]
    return fields
