r"""The text form of keys in the web UI, which also names them in links and in the search field.

A backslash is doubled, and each byte of invalid UTF-8 or of a control character becomes
`\xNN`. `unescape` is the inverse of `escape`, so different keys have different texts.
"""

from __future__ import annotations

import re

from kvproto.text.formatting import printable

_ESCAPE = re.compile(rb"\\(?:\\|x([0-9a-fA-F]{2}))")


def escape(key: bytes) -> str:
    """Return the text form of a key."""
    return printable(key.replace(b"\\", b"\\\\"))


def unescape(text: str) -> bytes:
    """Return the key that a text names. A backslash that begins no escape stands for itself."""
    return _ESCAPE.sub(lambda at: bytes([int(at[1], 16)]) if at[1] else b"\\", text.encode())
