"""Reads a file's content as `kvnode import` does."""

from __future__ import annotations

import io
import re
import shlex
from dataclasses import fields

import pytest

from kvnode.cli.arguments import parse
from kvnode.cli.commands import COMMANDS
from kvnode.cli.exports.importing import rows_of
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import BadLine

FLAGS = re.compile(r"--[\w-]+(?: (?:'[^']*'|--[\w-]+|\d|_id|tab|key|value|,))*")


def read_with_notes(content, **options):
    """Return the rows of a text or of bytes, and all notes as one text."""
    data = content.encode() if isinstance(content, str) else content
    notes = Notes()
    rows = list(rows_of(io.BytesIO(data), Options(**options), notes))
    return rows, "\n".join(notes.texts)


def read(content, **options):
    return read_with_notes(content, **options)[0]


def imported(content, flags=""):
    arguments = parse("import", COMMANDS["import"], ["-", *shlex.split(flags)])
    rows = read(content, **{flag.name: getattr(arguments, flag.name) for flag in fields(Options)})
    return {row.key.decode(): row.value.decode() for row in rows}


def advice(content, flags=""):
    """Return the last options that the error suggests."""
    with pytest.raises(BadLine) as refused:
        imported(content, flags)
    return FLAGS.findall(str(refused.value))[-1]
