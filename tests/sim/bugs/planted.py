"""Plants bugs in the store by monkeypatching, for the simulator to find (see registry.py).

A bug is a list of patches (object, attribute name, replacement), built when the bug is planted. A
function that is imported by name is replaced in every module that imported it. No file is changed,
and removing the bug restores every patched attribute.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial, wraps
from types import FunctionType
from typing import Any

Place = tuple[object, str, object]


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug that the simulator must detect."""

    name: str
    why: str
    """A one-line description of the bug."""
    places: Callable[[], Sequence[Place]]
    breaks: str = ""
    """The invariant that breaks in the mutant's history, or in the plan of its seed."""
    seed: int | None = None
    """The seed of a random plan that finds the mutant, or None if a scripted history does."""

    @property
    def topic(self) -> str:
        """The name of the module that defines the mutant."""
        return self.places.__module__.rpartition(".")[2]


@dataclass(frozen=True, slots=True)
class History:
    """A script that the unmodified store passes, and that breaks an invariant with some mutants."""

    name: str
    play: Callable[[int], None]
    """Runs the script and its checks. Only some histories vary with the seed that they receive."""
    finds: tuple[str, ...]


MUTANTS: dict[str, Mutant] = {}
HISTORIES: list[History] = []


def mutant(
    name: str, *, breaks: str, seed: int | None = None
) -> Callable[[Callable[[], Sequence[Place]]], Mutant]:
    """Register a mutant. The decorated function's docstring becomes its description."""

    def add(places: Callable[[], Sequence[Place]]) -> Mutant:
        assert name not in MUTANTS
        why = " ".join((places.__doc__ or "").split())
        MUTANTS[name] = made = Mutant(name, why, places, breaks, seed)
        return made

    return add


def history(play: Callable[..., None], *finds: str, **options: Any) -> Callable[[Any], Any]:
    """Register a script that finds the named mutants. `play(script, seed, **options)` runs it."""

    def add(script: Any) -> Any:
        HISTORIES.append(History(script.__name__, partial(play, script, **options), finds))
        return script

    return add


@contextmanager
def planted(bug: Mutant) -> Iterator[None]:
    """Apply the bug's patches for the duration of the context."""
    places = [(owner, name, value) for owner, name, value in bug.places()]
    assert places, bug.name
    before = [(owner, name, vars(owner).get(name, _MISSING)) for owner, name, _ in places]
    try:
        for owner, name, value in places:
            assert hasattr(owner, name), (bug.name, owner, name)
            setattr(owner, name, value)
        yield
    finally:
        for owner, name, value in reversed(before):
            if value is _MISSING:
                delattr(owner, name)
            else:
                setattr(owner, name, value)


_MISSING = object()


@contextmanager
def noted(bugs: Iterable[Mutant]) -> Iterator[set[str]]:
    """Collect the names of the bugs that would affect a run, because it calls a function they
    replace.

    A bug that replaces anything other than a function is always included.
    """
    called: set[str] = set()
    places: dict[tuple[int, str], tuple[object, str, set[str]]] = {}
    for bug in bugs:
        for owner, name, _ in bug.places():
            places.setdefault((id(owner), name), (owner, name, set()))[2].add(bug.name)
    with planted(
        Mutant("none", "", lambda: [_noting(*place, called) for place in places.values()])
    ):
        yield called


def _noting(owner: object, name: str, bugs: set[str], called: set[str]) -> Place:
    original = vars(owner).get(name, _MISSING)
    if not isinstance(original, FunctionType):
        called |= bugs
        return owner, name, getattr(owner, name)

    @wraps(original)
    def noting(*args: Any, **more: Any) -> Any:
        called.update(bugs)
        return original(*args, **more)

    return owner, name, noting


def everywhere(original: Callable[..., Any], broken: Callable[..., Any]) -> list[Place]:
    """Return a patch for every product module that refers to the function by its name."""
    name = original.__name__
    return [
        (module, name, broken)
        for path, module in sorted(sys.modules.items())
        if path.startswith(("kvnode.", "kvclient.")) and vars(module).get(name) is original
    ]
