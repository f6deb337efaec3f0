"""Formats the log as JSON lines, for log collectors.

    {"time": "2026-12-24T09:00:00.000Z", "level": "INFO", "event": "peer_down", "peer": "n2", …}

A log call's template names the event and its fields (`"peer_down peer=%s why=%s"`). The fields are
split by that template, never by the content of their values. One event is always one line.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from typing import Any, Final

from kvnode.lifecycle.logs import Output, TextLines
from kvproto.text.formatting import json_line

_FIELD: Final = re.compile(r" (?=[a-z_]+=)")
"""Matches the space before each field of a template."""
_SPEC: Final = re.compile(r"%%|%[-+#0-9.]*[a-z]")


class JsonLines(TextLines):
    """Formats each log record as one JSON object on one line."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as a JSON line."""
        entry = {"time": self.formatTime(record), "level": record.levelname, **fields_of(record)}
        if record.exc_info:
            entry["traceback"] = self.formatException(record.exc_info)
        return json_line(entry)


def fields_of(record: logging.LogRecord) -> dict[str, Any]:
    """Return a record's `event`, the free `text` that follows it, and its fields."""
    template, args = str(record.msg), _each(record.args)
    if not record.args:  # without arguments, the message is literal text
        template = template.replace("%", "%%")
    head, *fields = _FIELD.split(template)
    event, _, text = _filled(head, args).partition(" ")
    entry: dict[str, Any] = {"event": event}
    if text:
        entry["text"] = text
    for field in fields:
        name, _, template = field.partition("=")
        entry[name] = int(next(args)) if template == "%d" else _filled(template, args)
    return entry


def _each(args: Any) -> Iterator[Any]:
    return iter(args if isinstance(args, tuple) else ())


def _filled(template: str, args: Iterator[Any]) -> str:
    """Format a piece of a template, consuming as many arguments as it needs."""
    return _SPEC.sub(lambda spec: "%" if spec[0] == "%%" else spec[0] % (next(args),), template)


def shape_output(kind: str) -> None:
    """Set the log format on standard output to `text`, `json` or `none`."""
    root = logging.getLogger()
    for handler in [each for each in root.handlers if isinstance(each, Output)]:
        if kind == "none":
            root.removeHandler(handler)
            handler.close()
        else:
            handler.setFormatter(JsonLines() if kind == "json" else TextLines())
