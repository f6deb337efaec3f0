"""Distinguishes the frames of the application from those of the client and of libraries."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import NamedTuple


class Line(NamedTuple):
    """A line of source code."""

    file: str
    number: int

    def __str__(self) -> str:
        path, here = Path(self.file), Path.cwd()
        return f"{path.relative_to(here) if path.is_relative_to(here) else path}:{self.number}"


def outer_frames() -> list[FrameType]:
    """Return the frames outside this package, from the innermost."""
    frames = (frame for frame, _ in walk_stack(inspect.currentframe()))
    return [frame for frame in frames if not module_of(frame).startswith(str(__package__))]


def application_line(frames: Sequence[FrameType]) -> Line:
    """Return the innermost line of the application, or else that of the innermost frame."""
    frame = next(filter(is_application, frames), frames[0])
    return Line(frame.f_code.co_filename, frame.f_lineno)


def module_of(frame: FrameType) -> str:
    """Return the name of a frame's module."""
    return str(frame.f_globals.get("__name__"))


def package_of(frame: FrameType) -> str:
    """Return the name of a frame's top-level package."""
    return module_of(frame).partition(".")[0]


def is_client(frame: FrameType) -> bool:
    """Return whether a frame belongs to the client or to the kit."""
    return package_of(frame) in ("kvclient", "kvproto")


def is_kit(frame: FrameType) -> bool:
    """Return whether a frame belongs to the kit."""
    return module_of(frame).startswith("kvclient.testing.")


def is_application(frame: FrameType) -> bool:
    """Return whether a frame belongs to neither the client nor a library."""
    is_library = package_of(frame) in sys.stdlib_module_names
    return not (is_library or is_client(frame) or _is_installed(frame.f_code.co_filename))


@cache
def _is_installed(file: str) -> bool:
    return bool({"site-packages", "dist-packages"} & {*Path(file).parts})
