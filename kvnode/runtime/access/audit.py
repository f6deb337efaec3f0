"""The audit log: one JSON object per line for each administrative request.

An entry is written by the node that received the request, whatever the outcome. It never contains a
password or a password hash. Names and key prefixes appear as text, and no text that a caller
chooses can end a line or forge another entry. docs/operate/security.md describes the fields.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from kvnode.runtime.access.principals import CALLER, Principal
from kvproto.text.formatting import json_line

_CHARS_MAX = 16_384
"""The approximate limit, in characters, on the request that one audit entry records.

The limit is needed because requests from unauthorized callers are logged too.
"""

log = logging.getLogger("kvnode.audit")


def note(
    what: str, outcome: str, request: Message | None = None, *, caller: Principal | None = None
) -> None:
    """Write an audit entry for an action and its outcome. `caller` defaults to the current
    caller.
    """
    caller, converter = caller or CALLER.get(), _Converter()
    entry: dict[str, object] = {
        "time": datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "action": what,
        "user": caller.name or None,
        "address": caller.address or None,
        "outcome": outcome[:_CHARS_MAX],
        "request": {} if request is None else converter.message(request),
    }
    if converter.is_truncated:
        entry["truncated"] = True
    line = json_line(entry)
    log.info("audit %s", line, extra={"json": line})


class _Converter:
    """Converts one request to JSON values of bounded size, without its secrets.

    Protobuf's own JSON mapping is not used because it writes key prefixes in base64.
    """

    def __init__(self) -> None:
        self._chars_left = _CHARS_MAX
        self.is_truncated = False

    def message(self, message: Message) -> dict[str, object]:
        """Return a message's populated fields as a JSON object, with passwords masked."""
        fields: dict[str, object] = {}
        for field, value in message.ListFields():
            self._chars_left -= len(field.name)
            # An empty password is not a secret: it means "remove the password".
            if field.name == "password":
                fields[field.name] = "***" if value else ""
            elif field.is_repeated:
                fields[field.name] = self._list(field, value)
            else:
                fields[field.name] = self._value(field, value)
        return fields

    def _list(self, field: Any, values: Any) -> list[object]:
        items = []
        for value in values:
            if self._chars_left <= 0:
                self.is_truncated = True
                break
            self._chars_left -= len("{}, ")
            items.append(self._value(field, value))
        return items

    def _value(self, field: Any, value: Any) -> object:
        if field.type == FieldDescriptor.TYPE_MESSAGE:
            return self.message(value)
        if field.type == FieldDescriptor.TYPE_ENUM:
            known = field.enum_type.values_by_number.get(value)
            return value if known is None else known.name
        if isinstance(value, bytes):
            if field.name in ("id", "cluster_id"):
                return self._text(value.hex())
            with suppress(UnicodeDecodeError):
                return self._text(value.decode())
            return {"hex": self._text(value.hex())}
        return self._text(value) if isinstance(value, str) else value

    def _text(self, text: str) -> str:
        kept = text[: max(self._chars_left, 0)]
        self._chars_left -= len(kept)
        self.is_truncated |= len(kept) < len(text)
        return kept
