"""Issues warnings at the application's line, however deep in the client they arise."""

from __future__ import annotations

import sys
import warnings


def warn_caller(text: str, *, may_raise: bool = False) -> None:
    """Issue a RuntimeWarning that names the nearest line outside this package.

    Where warnings are errors, it is only shown unless `may_raise`, because the call may be intended
    and has succeeded in earlier releases.
    """
    frame, level = sys._getframe(), 1  # noqa: SLF001
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("kvclient."):
        frame, level = frame.f_back, level + 1
    try:
        warnings.warn(text, RuntimeWarning, stacklevel=level)
    except RuntimeWarning as warning:
        if may_raise:
            raise
        warnings.showwarning(warning, RuntimeWarning, frame.f_code.co_filename, frame.f_lineno)
