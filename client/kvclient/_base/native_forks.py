"""Runs Python functions around a fork that C code makes without running Python's hooks.

The C library calls the handlers of `pthread_atfork` for every fork, and ctypes takes the GIL for
them. They are installed only when they are needed, because children inherit them.

Invariant: the handlers run no bytecode during a fork for which Python runs its hooks. Bytecode can
pass the GIL to another thread. From Python 3.13 on, that thread may then keep the GIL while it
waits for a lock which the forking thread holds.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable
from functools import partial
from operator import methodcaller

from kvclient._base.forks import ForkAware, survive


class NativeForkHandlers(ForkAware):
    """Calls `before` ahead of each such fork, and `in_parent` in the parent after it.

    The object must stay alive for as long as the process runs.

    Raises:
        ImportError: This Python has no ctypes.
        AttributeError: The C library exports no function that installs the handlers.
    """

    def __init__(self, before: Callable[[], object], in_parent: Callable[[], object]) -> None:
        import ctypes  # noqa: PLC0415 (it is optional, and few processes need it)

        self._functions = self._before, self._in_parent = before, in_parent
        survive(self)
        library, handler = ctypes.CDLL(None), ctypes.CFUNCTYPE(None)
        self._handlers = [
            handler(partial(methodcaller(name), self)) for name in ("_before", "_in_parent")
        ]
        if hasattr(library, "__register_atfork"):
            # glibc exports only this variant. It can also remove an owner's handlers, which must
            # not run once Python has ended.
            owner = ctypes.c_void_p(id(self))
            library["__register_atfork"](*self._handlers, None, owner)
            atexit.register(library["__cxa_finalize"], owner)
        else:
            library.pthread_atfork(*self._handlers, None)

    def pause(self) -> None:
        """Replace both functions with one that is written in C and has no effect."""
        self._before = self._in_parent = int

    def resume(self) -> None:
        """Restore the functions."""
        self._before, self._in_parent = self._functions

    renew = resume
