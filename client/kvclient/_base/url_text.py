"""Decodes the URL-safe Base64 of cursors and session tokens."""

import base64


def from_url_text(text: str) -> bytes:
    """Return the bytes of a text in either alphabet of Base64, or raise ValueError.

    `urlsafe_b64decode` does the same, but warns about "+" and "/" from Python 3.15 on.
    """
    return base64.b64decode(text.replace("-", "+").replace("_", "/").encode("ascii"))
