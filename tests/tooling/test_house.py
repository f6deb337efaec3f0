"""Enforces the project's source rules that ruff, mypy and import-linter cannot check.

Each check in tests/support/house.py is first tried on a bad snippet, then run on the source tree.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvnode.core.settings import Limits
from tests.support import house

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
CODE = ("kvnode", "client/kvclient")


def modules(*tops: str) -> list[Path]:
    """Return the hand-written modules below `tops`, relative to the root."""
    found = (path for top in tops for path in (ROOT / top).rglob("*.py"))
    return sorted(p.relative_to(ROOT) for p in found if not p.stem.endswith(("_pb2", "_pb2_grpc")))


@functools.cache
def parsed(module: Path) -> ast.Module:
    return ast.parse((ROOT / module).read_text(), filename=str(module))


def teardown_module() -> None:
    """Free the syntax trees, which the garbage collector would scan during all later tests."""
    parsed.cache_clear()
    house.nodes_of.cache_clear()


def snippet(text: str) -> ast.Module:
    return ast.parse(textwrap.dedent(text))


def told(check: Callable[[ast.Module], list[house.Fault]], modules: list[Path]) -> list[str]:
    """Return a check's faults in all modules. One test per module would cost more than the
    checks.
    """
    return [
        f"{module}:{fault.line}: {fault.what}"
        for module in modules
        for fault in check(parsed(module))
    ]


# --- the core is pure ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "bad",
    [
        "import asyncio",
        "import os.path",
        "from concurrent import futures",
        "def f():\n    import time",
        "from kvnode import storage",
        "from kvnode.runtime.clock import Clock",
        "from kvproto import kvnode_pb2",
        "import kvproto.kvnode_pb2_grpc as wire",
        "from kvproto.peer_pb2 import Frame",
        "import datetime\nat = datetime.datetime.now()",
        "from datetime import date\nat = date.today()",
        "open('x')",
        "print('x')",
        "place = hash('key') % 5",
        "place = id(object())",
        "async def f(): ...",
    ],
)
def test_purity_check_flags_io_clocks_and_nondeterminism(bad: str) -> None:
    assert house.impurities(snippet(bad)) != []


@pytest.mark.parametrize(
    "good",
    [
        "import math",
        "import timeit_like",
        "from kvproto.formats.token import token",
        "from kvnode.core.base.batch import WriteBatch",
        "at = clock.reading",
        "def f(now): return now()",
    ],
)
def test_purity_check_accepts_pure_imports_and_injected_clocks(good: str) -> None:
    assert house.impurities(snippet(good)) == []


def test_core_is_pure() -> None:
    assert told(house.impurities, modules("kvnode/core")) == []


@pytest.mark.parametrize(
    "bad",
    [
        "for x in {1, 2}: send(x)",
        "for x in set(nodes): send(x)",
        "for x in frozenset(nodes) | others: send(x)",
        "for x in set(nodes).union(more): send(x)",
        "sends = [x for x in {y for y in nodes}]",
        "sends = {x: 1 for x in set(nodes)}",
        "sends = tuple(x for x in set(nodes))",
        "sends = list({1, 2})",
        "text = ','.join({'a', 'b'})",
        "sends = [*set(nodes)]",
        "seen = set(nodes)\ndef f():\n    for x in seen: send(x)",
        "def f(nodes: frozenset[int] | None):\n    for x in nodes: send(x)",
        "def f():\n    seen: set[int] = g()\n    yield from seen",
        "class A:\n    seen: set[int]\n    def f(self):\n        return [x for x in self.seen]",
        "class A:\n    def f(self): self.s = set()\n    def g(self): return [*self.s]",
        "class A:\n    s: set[int]\ndef f(a):\n    for x in a.s: send(x)",
    ],
)
def test_order_dependent_iteration_over_a_set_is_flagged(bad: str) -> None:
    tree = snippet(bad)
    assert house.unordered_loops(tree, house.set_attributes([tree])) != []


@pytest.mark.parametrize(
    "good",
    [
        "for x in sorted(set(nodes)): send(x)",
        "for x in sorted(x.id for x in set(nodes)): send(x)",
        "for x in {1: 2}: send(x)",
        "for x in [1, 2]: send(x)",
        "total = sum(x for x in {1, 2})",
        "ids = {x.id for x in set(nodes)}",
        "known = x in {1, 2}",
        "def f(nodes: list[int]):\n    for x in nodes: send(x)",
        "class A:\n    s: set[int]\nclass B:\n    s: list[int]\ndef f(b: B): return [*b.s]",
        "class A:\n    s: set[int]\ndef f(s: list[int]): return [*s]",
        "def f():\n    seen = set()\ndef g(seen: list[int]):\n    for x in seen: send(x)",
    ],
)
def test_sorted_or_order_independent_iteration_is_accepted(good: str) -> None:
    tree = snippet(good)
    assert house.unordered_loops(tree, house.set_attributes([tree])) == []


def test_core_never_depends_on_set_iteration_order() -> None:
    attributes = house.set_attributes([parsed(each) for each in modules("kvnode/core")])
    walks = functools.partial(house.unordered_loops, attributes=attributes)
    assert told(walks, modules("kvnode/core")) == []


# --- module docstrings ----------------------------------------------------------------------------


def test_a_missing_docstring_or_test_file_is_a_fault() -> None:
    assert house.docstring_faults(snippet("x = 1"), ROOT) == [house.Fault(1, "no docstring")]
    wrong = snippet('"""Decides. Its test file is tests/unit/test_gone.py."""')
    assert "tests/unit/test_gone.py" in house.docstring_faults(wrong, ROOT)[0].what
    assert house.docstring_faults(parsed(Path("tests/support/house.py")), ROOT) == []


def test_every_module_has_a_docstring() -> None:
    requested = [
        module
        for module in modules(*CODE, "proto", "tests", "bench")
        if module.name != "__init__.py" or (ROOT / module).read_text().strip()
    ]
    assert told(functools.partial(house.docstring_faults, root=ROOT), requested) == []


# ---- printing and swallowed exceptions -----------------------------------------------------------


def test_call_of_print_is_flagged() -> None:
    assert house.prints(snippet("def f():\n    print(1)")) == [house.Fault(2, "prints")]
    assert house.prints(snippet("console.print(1)")) == []


def test_only_the_cli_prints() -> None:
    silent = (
        "kvnode/core",
        "kvnode/storage",
        "kvnode/runtime",
        "kvnode/redis",
        "kvnode/browser",
        "kvnode/lifecycle",
        "client/kvclient",
    )
    assert told(house.prints, modules(*silent)) == []


@pytest.mark.parametrize(
    "bad", ["except: raise", "except KeyError: pass", "except (A, B):\n    ...", "except: ..."]
)
def test_a_bare_or_silent_except_is_found(bad: str) -> None:
    assert house.silent_excepts(snippet(f"try: f()\n{bad}")) != []


def test_except_that_handles_its_exception_is_accepted() -> None:
    assert house.silent_excepts(snippet("try: f()\nexcept KeyError: x = None")) == []


def test_no_except_is_bare_or_silent() -> None:
    assert told(house.silent_excepts, modules(*CODE, "tests", "bench")) == []


# --- imports between tests ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "bad",
    [
        "from tests.unit.test_a import helper",
        "from tests.unit import builders, test_a",
        "from tests.unit.conftest import helper",
        "from . import test_a",
        "def f(): import tests.unit.test_a as a",
    ],
)
def test_import_from_a_test_file_is_flagged(bad: str) -> None:
    assert len(house.imports_of_tests(snippet(bad))) == 1


def test_no_module_imports_from_a_test_file() -> None:
    assert told(house.imports_of_tests, modules("tests", "bench", "docs")) == []


# --- settings -------------------------------------------------------------------------------------

WHOLE = {"unit": "ms", "low": 1, "high": 9, "doc": "Raising it waits longer."}


def setting(default: int, **metadata: object) -> dataclasses.Field[Any]:
    made = dataclasses.make_dataclass(
        "Made", [("wait_ms", int, dataclasses.field(default=default, metadata=metadata))]
    )
    return dataclasses.fields(made)[0]


@pytest.mark.parametrize("lost", WHOLE)
def test_setting_without_unit_range_or_description_is_flagged(lost: str) -> None:
    kept = {key: value for key, value in WHOLE.items() if key != lost}
    assert house.setting_faults(setting(5, **kept)) == [f"wait_ms lacks {lost}"]


@pytest.mark.parametrize(("default", "doc"), [(10, WHOLE["doc"]), (0, WHOLE["doc"]), (5, "wait")])
def test_a_setting_out_of_range_or_unexplained_is_a_fault(default: int, doc: str) -> None:
    assert house.setting_faults(setting(5, **WHOLE)) == []
    assert len(house.setting_faults(setting(default, **(WHOLE | {"doc": doc})))) == 1


@pytest.mark.parametrize("each", dataclasses.fields(Limits), ids=lambda each: each.name)
def test_every_limit_is_documented_and_its_default_is_in_range(
    each: dataclasses.Field[Any],
) -> None:
    assert house.setting_faults(each) == []


def test_a_raise_in_an_except_star_is_found() -> None:
    bad = """
        try:
            act()
        except* OSError as group:
            raise group.exceptions[0]
    """
    assert house.raises_in_except_star(snippet(bad)) != []
    assert (
        house.raises_in_except_star(snippet(bad.replace("raise group.exceptions[0]", "raise")))
        == []
    )


def test_no_except_star_handler_raises_a_new_exception() -> None:
    assert told(house.raises_in_except_star, modules(*CODE, "tests", "bench")) == []
