"""Issues warnings at the application's line, however deep in the client they arise."""

from __future__ import annotations

import sys
import warnings


def warn_caller(text: str) -> None:
    """Issue a RuntimeWarning that names the nearest line outside this package."""
    frame, level = sys._getframe(), 1  # noqa: SLF001
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("kvclient."):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, RuntimeWarning, stacklevel=level)
