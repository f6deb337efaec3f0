"""What becomes of clients where a program forks: the child has them anew, the parent as before.

Threads do not come along, a lock may have been held by one of them, and no connection has two
readers. So whatever has any of these is told: it comes to rest just before, and is renewed in the
child. What is the parent's is kept there for ever and never closed: an event loop that is let go of
would take its sockets out of the very poll by which the parent waits for them.

Laws: nothing is half changed in a child; nothing done there is felt by the parent.
Tests: tests/unit/client/base/test_forks.py.
Left out: children that run another program; they have none of this.
"""

from __future__ import annotations

import os
import threading
import weakref


class ForkAware:
    """Something that can be used on both sides of a fork."""

    def pause(self) -> None:
        """The program is about to fork: change nothing until `resume` or `renew`. At once."""

    def resume(self) -> None:
        """This is the parent."""

    def renew(self) -> None:
        """This is the child, in which nothing else runs yet."""


_survivors: set[weakref.ref[ForkAware]] = set()
_forking = threading.RLock()
"""Held from before a fork until after it: several threads may want to."""
_paused: list[ForkAware] = []
_left: list[object] = []


def survive(each: ForkAware) -> None:
    """Have something told of forks, as long as it lives."""
    _survivors.add(weakref.ref(each, _survivors.discard))


def leave(*things: object) -> None:
    """In a child: keep what is the parent's, and never touch it."""
    _left.extend(things)


def _living() -> list[ForkAware]:
    found = [reference() for reference in list(_survivors)]  # the list at once: threads add more
    return [each for each in found if each is not None]


def _before() -> None:
    _forking.acquire()
    for each in _living():
        each.pause()
        _paused.append(each)


def _in_parent() -> None:
    while _paused:
        _paused.pop().resume()
    _forking.release()


def _in_child() -> None:
    global _forking  # noqa: PLW0603 -- the old one may have others waiting, who are not here
    _forking = threading.RLock()
    _paused.clear()
    for each in _living():
        each.renew()


os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)
