"""docs/internals/thresholds.md is true, and it has every size constant that changes behaviour.

When a test here fails for a new constant, add a row to that page and a test that crosses the
threshold. If the constant is no threshold, add it to tests/docs/not_thresholds.toml instead.
"""

from __future__ import annotations

import ast
import dataclasses
import pkgutil
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

from kvclient.bounds import Bounds
from kvnode.core.settings import Limits

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "internals/thresholds.md").read_text(encoding="utf-8")
SETTINGS = {"Limits": Limits(), "Bounds": Bounds()}
SOURCES = {ROOT: "kvnode", ROOT / "client": "kvclient", ROOT / "proto": "kvproto"}
NOT_SEARCHED = re.compile(r"kvclient\.testing|kvnode\.bench|.*_pb2")
"""The test kit, the load generator and generated code."""
NOT_A_SIZE = re.compile(r"(^|_)(US|MS|S|DAYS|ID|FORMAT|SEED|MASK|BITS|PORT)(_|$)", re.IGNORECASE)
"""Names of durations, rates, ids and parts of a format."""
UNITS = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
NOT_CROSSED = "none: "


def rows(columns: int) -> list[list[str]]:
    """Return the rows of the page's tables of one width. Their second cell is code."""
    lines = (line.strip("|").split("|") for line in PAGE.splitlines() if line.startswith("|"))
    cells = ([cell.strip() for cell in line] for line in lines)
    return [row for row in cells if len(row) == columns and row[1].startswith("`")]


def listed() -> dict[str, int]:
    """Return the constants of the page, with the values that it states."""
    found = {}
    for _, names, values, _, _ in rows(5):
        for name, value in zip(re.findall("`(.+?)`", names), values.split(" / "), strict=True):
            number, _, unit = value.partition(" ")
            found[name] = int(number.replace(",", "")) * UNITS[unit]
    return found


def value_of(name: str) -> object:
    owner, _, attribute = name.rpartition(".")
    return getattr(SETTINGS.get(owner) or pkgutil.resolve_name(owner), attribute)


def integer_constants(source: str) -> Iterator[str]:
    """Yield the module-level constants that are computed from integers and other constants."""
    arithmetic = (ast.BinOp, ast.operator, ast.Name, ast.Tuple, ast.expr_context)
    for statement in ast.parse(source).body:
        if isinstance(statement, ast.Assign):
            targets = statement.targets
        elif isinstance(statement, ast.AnnAssign) and statement.value is not None:
            targets = [statement.target]
        else:
            continue
        nodes = list(ast.walk(statement.value))
        numbers = [n for n in nodes if isinstance(n, ast.Constant) and type(n.value) is int]
        is_product = any(isinstance(node, ast.Mult) for node in nodes)
        if (numbers or is_product) and all(
            n in numbers or isinstance(n, arithmetic) for n in nodes
        ):
            names = (
                n.id for target in targets for n in ast.walk(target) if isinstance(n, ast.Name)
            )
            yield from (name for name in names if name.isupper())


def size_constants() -> set[str]:
    """Return every integer constant and setting of the product that may be a size."""
    found = set()
    for base, package in SOURCES.items():
        for path in (base / package).rglob("*.py"):
            module = ".".join(path.relative_to(base).with_suffix("").parts)
            if not NOT_SEARCHED.match(module):
                found |= {f"{module}.{name}" for name in integer_constants(path.read_text("utf-8"))}
    for owner, settings in SETTINGS.items():
        fields = dataclasses.fields(settings)
        found |= {f"{owner}.{field.name}" for field in fields if field.type == "int"}
    return {name for name in found if not NOT_A_SIZE.search(name.rpartition(".")[2])}


def declared_no_threshold() -> set[str]:
    reasons = tomllib.loads(Path(__file__).with_name("not_thresholds.toml").read_text("utf-8"))
    return {
        f"{module}.{name}"
        for modules in reasons.values()
        for module, names in modules.items()
        for name in names.split()
    }


def test_the_page_states_the_real_value_of_each_constant() -> None:
    stated = listed()
    assert stated["kvnode.core.antientropy.range_cursor.FEW"]
    assert {name: value_of(name) for name in stated} == stated


def test_each_row_names_an_existing_test_or_says_why_it_has_none() -> None:
    tests = {label: name.strip("`") for label, name, _ in rows(3)}
    files = (ROOT / "tests" / "cluster").glob("test_thresholds*.py")
    defined = {name for path in files for name in re.findall(r"def (test_\w+)", path.read_text())}
    assert set(tests.values()) == defined
    used = {
        label.removesuffix(" (lowered)")
        for *_, cell in rows(5)
        if not cell.startswith(NOT_CROSSED)
        for label in cell.split(", ")
    }
    assert used == tests.keys()


def test_each_size_constant_is_on_the_page_or_is_declared_to_be_no_threshold() -> None:
    found, on_page, declared = size_constants(), listed().keys(), declared_no_threshold()
    assert sorted(found - on_page - declared) == [], "see this module's docstring"
    assert sorted(declared - found) == [], "these constants no longer exist"
    assert sorted(declared & on_page) == []


def test_the_search_finds_integer_constants_and_nothing_else() -> None:
    source = (
        "PAGE = 128\n_A, _B = 1, 2 << 10\nWIDE: Final = 4 * PAGE\nBOTH = PAGE * WIDE\n"
        "SHARE = 0.5\nNAME = 'x'\nHEAD = Struct('<Q')\nKINDS = (Get, Put)\nlower = 3\n"
    )
    assert list(integer_constants(source)) == ["PAGE", "_A", "_B", "WIDE", "BOTH"]
