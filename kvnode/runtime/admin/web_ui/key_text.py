r"""The text form of keys in the web UI, which also names them in links and in the search field.

A backslash is doubled, and each byte of invalid UTF-8 or of an unprintable character becomes
`\xNN`. `unescape` is the inverse of `escape`, so different keys have different texts.
"""

from __future__ import annotations

import codecs
import re

_ESCAPE = re.compile(rb"\\(?:\\|x([0-9a-fA-F]{2}))")


def escape(key: bytes) -> str:
    """Return the text form of a key."""
    return printable(key.replace(b"\\", b"\\\\"))


def unescape(text: str) -> bytes:
    """Return the key that a text names. A backslash that begins no escape stands for itself."""
    return _ESCAPE.sub(lambda at: bytes([int(at[1], 16)]) if at[1] else b"\\", text.encode())


def printable(data: bytes, *, keep: str = "", is_cut: bool = False) -> str:
    """Decode bytes, escaping invalid UTF-8 and the unprintable characters not in `keep`.

    If the bytes were cut from longer ones, an incomplete character at their end is dropped.
    """
    text = codecs.getincrementaldecoder("utf-8")("backslashreplace").decode(data, final=not is_cut)
    escapes = {
        ord(each): "".join(f"\\x{byte:02x}" for byte in each.encode())
        for each in set(text)
        if not each.isprintable() and each not in keep
    }
    return text.translate(escapes)
