"""Prints the size thresholds with their values and tests: `python -m tests.docs.thresholds`.

The `threshold` markers are read from the source of the tests, so that no test is imported.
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
SETTINGS = {"Limits": Limits(), "Bounds": Bounds()}
SOURCES = {ROOT: "kvnode", ROOT / "client": "kvclient", ROOT / "proto": "kvproto"}
NOT_SEARCHED = re.compile(r"kvclient\.testing|kvnode\.bench|.*_pb2")
"""The test kit, the load generator and generated code."""
NOT_A_SIZE = re.compile(r"(^|_)(US|MS|S|DAYS|ID|FORMAT|SEED|MASK|BITS|PORT)(_|$)", re.IGNORECASE)
"""Names of durations, rates, ids and parts of a format."""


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


def untested() -> dict[str, str]:
    """Return the thresholds that no test crosses, each with the reason."""
    return tomllib.loads(Path(__file__).with_name("untested_thresholds.toml").read_text("utf-8"))


def markers(source: str) -> Iterator[tuple[str, str]]:
    """Yield each constant that a `threshold` marker names, together with the marked test."""
    for test in ast.parse(source).body:
        for mark in getattr(test, "decorator_list", ()):
            if isinstance(mark, ast.Call) and ast.unparse(mark.func) == "pytest.mark.threshold":
                options = {each.arg: ast.literal_eval(each.value) for each in mark.keywords}
                label = f"{test.name} (lowered)" if options.get("lowered") else test.name
                yield from ((ast.literal_eval(name), label) for name in mark.args)


def crossed() -> dict[str, list[str]]:
    """Return the tests that cross each threshold."""
    found = {}
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        if "mark.threshold" in (source := path.read_text("utf-8")):
            for name, test in markers(source):
                found.setdefault(name, []).append(f"{path.relative_to(ROOT)}::{test}")
    return found


def main() -> None:
    gaps = {name: [f"No test. {reason}"] for name, reason in untested().items()}
    for name, lines in sorted((crossed() | gaps).items()):
        print(f"{name} = {value_of(name):,}", *lines, sep="\n    ")


if __name__ == "__main__":
    main()
