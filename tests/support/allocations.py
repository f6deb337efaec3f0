"""Measures the memory that this process has allocated, including that of native code.

Resident memory hides a small leak among freed pages, and tracemalloc sees only Python's objects.
These functions ask the allocators instead. They need glibc 2.33 or later.
"""

from __future__ import annotations

import ctypes
import gc
import sys
import time
from collections.abc import Callable
from statistics import median

UNSUPPORTED = "measuring allocated memory needs glibc 2.33 or later"
_MEASUREMENTS = 9
_GAP_S = 0.01
"""Keeps one burst of another thread's work from falling into most of the measurements."""
_LIBC = ctypes.CDLL(None)
_MALLINFO = (
    "arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks",
    "keepcost",
)  # fmt: skip


class _Mallinfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in _MALLINFO]


def is_supported() -> bool:
    """Return whether the C library reports its allocations."""
    return hasattr(_LIBC, "mallinfo2")


def heap_bytes() -> tuple[int, int]:
    """Return the bytes from malloc that are in use, and the free bytes that it keeps for reuse."""
    _LIBC.mallinfo2.restype = _Mallinfo
    heap = _LIBC.mallinfo2()
    return heap.uordblks + heap.hblkhd, heap.fordblks


def leaked_per_call(call: Callable[[], object], times: int = 500) -> float:
    """Return the bytes that each call leaves allocated, in Python or in native code.

    It is the median of several measurements, because a leak shows in each of them, unlike a cache
    that fills or the work of another thread. A small Python object counts as 16 bytes.
    """

    def allocated() -> int:
        return heap_bytes()[0] + 16 * sys.getallocatedblocks()

    def growth() -> int:
        time.sleep(_GAP_S)
        before = allocated()
        for _ in range(times):
            call()
        gc.collect(0)
        return allocated() - before

    was_enabled = gc.isenabled()
    gc.disable()  # Older garbage must not be freed meanwhile, because that would hide a leak.
    try:
        return median(growth() for _ in range(_MEASUREMENTS)) / times
    finally:
        if was_enabled:
            gc.enable()
