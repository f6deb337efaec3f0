"""Checks the source's syntax trees for project rules that ruff and import-linter cannot enforce.

Each check is a pure function from source to faults, and each fault names its line.
tests/tooling/test_house.py runs the checks, and also tries each one on a bad snippet. There is no
data flow analysis, so a set that reaches a loop as a function's result is not detected.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from dataclasses import Field, dataclass
from pathlib import Path
from typing import Any, TypeAlias

Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef
Scope: TypeAlias = Function | ast.ClassDef | ast.Module
SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)

# fmt: off
IMPURE_MODULES = frozenset((
    "asyncio", "concurrent", "ctypes", "grpc", "google", "io", "logging", "mmap", "multiprocessing",
    "os", "pathlib", "queue", "random", "rocksdict", "secrets", "select", "selectors", "shutil",
    "signal", "socket", "ssl", "subprocess", "sys", "tempfile", "threading", "time", "uuid",
    "uvloop", "kvclient", "kvnode.cli", "kvnode.lifecycle", "kvnode.redis",
    "kvnode.runtime", "kvnode.storage",
))
# fmt: on
IMPURE_CALLS = frozenset(("open", "print", "input", "id", "hash", "exec", "eval", "__import__"))
"""Calls that the core must not make. `hash` of a string and `id` differ between runs."""
CLOCK_READS = frozenset(("now", "utcnow", "today"))
ORDER_BLIND = frozenset(
    ("all", "any", "bool", "frozenset", "len", "max", "min", "set", "sorted", "sum")
)
SET_TYPES = frozenset(("set", "frozenset", "AbstractSet", "MutableSet", "Set"))
SET_METHODS = frozenset(("difference", "intersection", "symmetric_difference", "union"))


@dataclass(frozen=True, slots=True)
class Fault:
    """One violation of a rule."""

    line: int
    what: str


@functools.cache
def nodes_of(tree: ast.AST) -> tuple[ast.AST, ...]:
    """Return all nodes of `tree`. The result is cached, because every check needs it."""
    return tuple(ast.walk(tree))


def imports(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and the dotted name of every import in `tree`, at any depth."""
    for node in nodes_of(tree):
        match node:
            case ast.Import():
                yield from ((node.lineno, alias.name) for alias in node.names)
            case ast.ImportFrom(module=str(module)):
                yield from ((node.lineno, f"{module}.{alias.name}") for alias in node.names)
            case _:
                pass


def is_impure_import(name: str) -> bool:
    """Return whether the core is forbidden to import `name`."""
    parts = name.split(".")
    prefixes = {".".join(parts[:length]) for length in range(1, len(parts) + 1)}
    generated = any(part.endswith(("_pb2", "_pb2_grpc")) for part in parts)
    return generated or bool(prefixes & IMPURE_MODULES)


def raises_in_except_star(tree: ast.AST) -> list[Fault]:
    """Find `raise` in `except*` handlers. Before Python 3.11.4 it raises a group instead."""
    return [
        Fault(inner.lineno, "raises in an except*: what comes out depends on the Python")
        for node in nodes_of(tree)
        if isinstance(node, ast.TryStar)
        for handler in node.handlers
        for inner in ast.walk(handler)
        if isinstance(inner, ast.Raise) and inner.exc is not None
    ]


def impurities(tree: ast.AST) -> list[Fault]:
    """Find code that does I/O, reads a clock, or uses values that differ between runs."""
    found = [
        Fault(line, f"imports {name}") for line, name in imports(tree) if is_impure_import(name)
    ]
    for node in nodes_of(tree):
        match node:
            case ast.Call(func=ast.Name(id=name)) if name in IMPURE_CALLS:
                found.append(Fault(node.lineno, f"calls {name}()"))
            case ast.Call(func=ast.Attribute(attr=name)) if name in CLOCK_READS:
                found.append(Fault(node.lineno, f"reads a clock by .{name}()"))
            case ast.AsyncFunctionDef() | ast.Await():
                found.append(Fault(node.lineno, "waits: the core is synchronous"))
            case _:
                pass
    return found


def own_nodes(scope: Scope) -> Iterator[ast.AST]:
    """Yield the nodes of `scope`, without those of functions and classes inside it."""
    pending: list[ast.AST] = list(ast.iter_child_nodes(scope))
    while pending:
        node = pending.pop()
        yield node
        if not isinstance(node, SCOPES):
            pending.extend(ast.iter_child_nodes(node))


def is_set_type(annotation: ast.expr | None) -> bool:
    """Return whether `annotation` is a set type."""
    match annotation:
        case ast.Subscript(value=value):
            return is_set_type(value)
        case ast.BinOp(left=left, right=right):
            return is_set_type(left) or is_set_type(right)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name in SET_TYPES
        case _:
            return False


def is_set(value: ast.expr, names: frozenset[str]) -> bool:
    """Return whether `value` is a set, judging by its syntax and by `names`, the known sets."""
    match value:
        case ast.Set() | ast.SetComp():
            return True
        case ast.Call(func=ast.Name(id=name)):
            return name in ("set", "frozenset")
        case ast.Call(func=ast.Attribute(attr=name, value=owner)):
            return name in SET_METHODS and is_set(owner, names)
        case ast.BinOp(op=ast.BitOr() | ast.BitAnd() | ast.Sub() | ast.BitXor(), left=a, right=b):
            return is_set(a, names) or is_set(b, names)
        case ast.Name(id=name):
            return name in names
        case ast.Attribute(attr=name):
            return f".{name}" in names
        case _:
            return False


def name_of(target: ast.expr) -> str:
    """Return "x" for a variable, ".x" for `self.x`, and "" for any other target."""
    match target:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=ast.Name(id="self"), attr=name):
            return f".{name}"
        case _:
            return ""


def bound_sets(nodes: Iterator[ast.AST]) -> Iterator[str]:
    """Yield the names that `nodes` bind to sets, by annotation or by value."""
    for node in nodes:
        match node:
            case ast.arg(arg=name, annotation=annotation) if is_set_type(annotation):
                yield name
            case ast.AnnAssign(target=target, annotation=annotation) if is_set_type(annotation):
                yield name_of(target)
            case ast.Assign(targets=targets, value=value) if is_set(value, frozenset()):
                yield from map(name_of, targets)
            case _:
                pass


def set_attributes(trees: list[ast.Module]) -> frozenset[str]:
    """Return `.x` for each attribute x that is a set wherever the classes of `trees` declare it."""
    nodes = [node for tree in trees for node in nodes_of(tree)]
    fields = [
        field
        for node in nodes
        if isinstance(node, ast.ClassDef)
        for field in node.body
        if isinstance(field, ast.AnnAssign)
    ]
    sets = {f".{name_of(field.target)}" for field in fields if is_set_type(field.annotation)}
    others = {f".{name_of(field.target)}" for field in fields if not is_set_type(field.annotation)}
    bound = {name for name in bound_sets(iter(nodes)) if name.startswith(".")}
    return frozenset((sets | bound) - others)


def unordered_loops(tree: ast.Module, attributes: frozenset[str]) -> list[Fault]:
    """Find code that depends on the iteration order of a set."""
    shared = attributes | frozenset(bound_sets(own_nodes(tree)))
    scopes: list[Scope] = [tree, *(node for node in nodes_of(tree) if isinstance(node, SCOPES))]
    return [fault for scope in scopes for fault in _loops_of(scope, shared)]


def _loops_of(scope: Scope, shared: frozenset[str]) -> Iterator[Fault]:
    names = shared | frozenset(bound_sets(own_nodes(scope)))
    blind = {
        id(argument)
        for node in own_nodes(scope)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
        if node.func.id in ORDER_BLIND
        for argument in node.args
    }
    for node in own_nodes(scope):
        if id(node) not in blind:
            yield from (
                Fault(walked.lineno, f"walks the set {ast.unparse(walked)}")
                for walked in _walked_by(node)
                if is_set(walked, names)
            )


def _walked_by(node: ast.AST) -> list[ast.expr]:
    """Return the expressions that `node` iterates over in an order-sensitive way."""
    match node:
        case ast.For(iter=walked):
            return [walked]
        case ast.ListComp() | ast.DictComp() | ast.GeneratorExp():
            return [generator.iter for generator in node.generators]
        case ast.Call(func=ast.Name(id="list" | "tuple" | "iter" | "enumerate"), args=[walked]):
            return [walked]
        case ast.Call(func=ast.Attribute(attr="join" | "extend"), args=[walked]):
            return [walked]
        case ast.Starred(value=walked) | ast.YieldFrom(value=walked):
            return [walked]
        case _:
            return []


def silent_excepts(tree: ast.AST) -> list[Fault]:
    """Find bare `except` clauses, and handlers that ignore their exception."""
    handlers = (node for node in nodes_of(tree) if isinstance(node, ast.ExceptHandler))
    found = []
    for handler in handlers:
        if handler.type is None:
            found.append(Fault(handler.lineno, "bare except"))
        if all(isinstance(each, ast.Pass) or _is_ellipsis(each) for each in handler.body):
            found.append(Fault(handler.lineno, "silent except"))
    return found


def _is_ellipsis(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(value=ast.Constant(value=value)):
            return value is Ellipsis
        case _:
            return False


def prints(tree: ast.AST) -> list[Fault]:
    """Find calls of `print`."""
    return [
        Fault(node.lineno, "prints")
        for node in nodes_of(tree)
        if isinstance(node, ast.Call)
        if isinstance(node.func, ast.Name) and node.func.id == "print"
    ]


def docstring_faults(tree: ast.Module, root: Path) -> list[Fault]:
    """Return faults if a module has no docstring, or its docstring names a missing test file."""
    text = ast.get_docstring(tree)
    if not text:
        return [Fault(1, "no docstring")]
    named = re.findall(r"\btests/[\w/]+\.py\b", text)
    return [
        Fault(1, f"names {path}, which is not there")
        for path in named
        if not (root / path).exists()
    ]


def imports_of_tests(tree: ast.Module) -> list[Fault]:
    """Return the imports from a test file or a conftest.py, which only pytest should load."""
    faults = []
    for node in nodes_of(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                parts = f"{getattr(node, 'module', '')}.{alias.name}".split(".")
                if any(part == "conftest" or part.startswith("test_") for part in parts):
                    advice = "move it to tests/support, or to a helper module beside the tests"
                    faults.append(Fault(node.lineno, f"imports {alias.name} from a test: {advice}"))
    return faults


def setting_faults(setting: Field[Any]) -> list[str]:
    """Return the faults in the unit, range and description of a settings field."""
    missing = [key for key in ("unit", "low", "high", "doc") if key not in setting.metadata]
    if missing:
        return [f"{setting.name} lacks {', '.join(missing)}"]
    low, high, doc = (setting.metadata[key] for key in ("low", "high", "doc"))
    faults = []
    if not low <= setting.default <= high:
        faults.append(f"{setting.name}: {setting.default} is not within {low} to {high}")
    if len(doc.split()) < 4 or not doc.endswith("."):
        faults.append(f"{setting.name}: no sentence says what it does: {doc!r}")
    return faults
