"""Reads a file's content as `kvnode import` does."""

from __future__ import annotations

import io

from kvnode.cli.exports.importing import rows_of
from kvnode.cli.exports.options import Notes, Options


def read_with_notes(content, **options):
    """Return the rows of a text or of bytes, and all notes as one text."""
    data = content.encode() if isinstance(content, str) else content
    notes = Notes()
    rows = list(rows_of(io.BytesIO(data), Options(**options), notes))
    return rows, "\n".join(notes.texts)


def read(content, **options):
    return read_with_notes(content, **options)[0]
