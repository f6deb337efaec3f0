"""Disposes of the client's tasks in an event loop that was closed without cancelling them.

`asyncio.run` cancels all tasks first, but `run_until_complete` followed by `close` does not. The
garbage collector would then print a traceback for each task, although nothing is wrong.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import CoroutineType

_PACKAGES = ("kvclient.", "kvproto.")


def discard_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """End the client's own tasks in a closed loop. The application's tasks are left alone."""
    for task in asyncio.all_tasks(loop):
        work = task.get_coro()
        if not isinstance(work, CoroutineType) or work.cr_frame is None:
            continue
        if work.cr_frame.f_globals.get("__name__", "").startswith(_PACKAGES):
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001
            with suppress(RuntimeError):  # Its cleanup cannot schedule anything any more.
                work.close()
