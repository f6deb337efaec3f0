"""Finds the strings in the product's source, for the tests that check its messages."""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("kvnode", "client/kvclient", "proto/kvproto")


def texts(tree: ast.AST) -> Iterator[str]:
    """Yield every string literal except docstrings, with each f-string field as {}."""
    reported: set[int] = set()
    for node in ast.walk(tree):  # The walk visits a parent before its children.
        if isinstance(node, ast.JoinedStr):
            reported.update(map(id, node.values))
            yield "".join(
                str(each.value) if isinstance(each, ast.Constant) else "{}" for each in node.values
            )
        elif isinstance(node, ast.Expr):
            reported.add(id(node.value))
        elif isinstance(node, ast.Constant) and id(node) not in reported:
            yield str(node.value)


@cache
def source_texts() -> dict[str, str]:
    """Return each string of the product, with the file that contains it."""
    modules = [path for source in SOURCES for path in sorted((ROOT / source).rglob("*.py"))]
    return {
        text: str(path.relative_to(ROOT))
        for path in modules
        for text in texts(ast.parse(path.read_text()))
    }
