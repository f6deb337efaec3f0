"""Keeps passwords out of error messages that quote a misplaced argument."""

from __future__ import annotations

import re
from collections.abc import Iterable


def hide_passwords(message: str, arguments: Iterable[str]) -> str:
    """Return a message in which the passwords in these arguments are replaced by asterisks.

    This recognizes a URL, even if it lacks a slash, `user:password@host:port`, and an option or
    a variable such as `--password=…`. It leaves a key such as `user:ada@example.org` alone.
    """
    for argument in arguments:
        before, _, host = argument.rpartition("@")
        login = re.split(":/+", before, maxsplit=1)[-1]
        if login and (login != before or (":" in login and re.search(r":\d", host))):
            message = _replace(message, f"{login.partition(':')[2] or login}@", "***@")
        if setting := re.search(r"(?is)(?:password|_auth)(=.+)", argument):
            message = _replace(message, setting[1], "=***")
    return message


def _replace(message: str, secret: str, mask: str) -> str:
    """Replace a secret as it is, in Python's or the shell's quotes, and as a part of a path."""
    quoted = repr(f'"{secret}')[2:-1], repr(secret)[1:-1], secret.replace("'", """'"'"'""")
    forms = (*quoted, secret, re.sub("/+", "/", secret))
    return re.sub("|".join(map(re.escape, forms)), mask, message, flags=re.IGNORECASE)
