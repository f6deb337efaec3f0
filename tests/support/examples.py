"""Finds the examples in a page of the manual, and runs those that are written in Python.

An example is a fenced code block. A block that the page's own test does not run must follow a
comment that gives the reason, such as `<!-- not run: it needs protoc -->`.

In a Python example, a comment that is a Python literal states the value of the expression before
it, and that value is checked: `db.get("k")  # b"v"`. For `print(x)`, the value of `x` is checked.
"""

from __future__ import annotations

import ast
import io
import re
import tokenize
from pathlib import Path
from typing import NamedTuple

DOCS = Path(__file__).resolve().parents[2] / "docs"

DOCS = Path(__file__).resolve().parents[2] / "docs"
_BLOCK = re.compile(
    r"^(?:<!-- not run: (?P<reason>.+) -->\n+)?```(?P<language>\w*)\n(?P<text>(?s:.*?))^```$",
    re.MULTILINE,
)


class Example(NamedTuple):
    """A code block. `line` is the number of its first line of code in the page."""

    language: str
    text: str
    line: int
    reason_not_run: str | None


def examples(page: str) -> list[Example]:
    """Return all code blocks in the text of a page, in order."""
    return [
        Example(
            block["language"],
            block["text"],
            page.count("\n", 0, block.start("text")) + 1,
            block["reason"],
        )
        for block in _BLOCK.finditer(page)
    ]


def file_name(page: str, example: Example) -> str | None:
    """Return the file that the text before an example names, as in "Put this in `shop.py`:"."""
    named = re.search(r"`(\w+\.py)`:$", page.splitlines()[example.line - 4])
    return named[1] if named else None


def with_ports(text: str, base: int) -> str:
    """Replace the manual's node addresses, 127.0.0.1:7001 and up, by ports from `base` on."""
    return re.sub(r"127\.0\.0\.1:700(\d)", lambda m: f"127.0.0.1:{base + int(m[1]) - 1}", text)


def python_blocks(page):
    """Yield each Python block of a page, with the name of its file or None."""
    text = (DOCS / page).read_text("utf-8")
    for example in examples(text):
        if example.language == "python" and example.reason_not_run is None:
            yield example, file_name(text, example)


def stated_values(code: str) -> dict[int, str]:
    """Return the comments that are Python literals, by line number."""
    values = {}
    for token in tokenize.generate_tokens(io.StringIO(code).readline):
        if token.type == tokenize.COMMENT:
            text = token.string.removeprefix("#").strip()
            try:
                ast.literal_eval(text)
            except (SyntaxError, ValueError):
                continue
            values[token.start[0]] = text
    return values


class _AssertStatedValues(ast.NodeTransformer):
    """Turns each expression statement that has a stated value into an assertion."""

    def __init__(self, values: dict[int, str]) -> None:
        self.unchecked = dict(values)

    def visit_Expr(self, node: ast.Expr) -> ast.AST | list[ast.stmt]:
        stated = self.unchecked.pop(node.end_lineno, None)
        if stated is None:
            return node
        value = node.value
        if isinstance(value, ast.Call) and ast.unparse(value.func) == "print":
            (value,) = value.args
        check = ast.parse(f"_actual = {ast.unparse(value)}; assert _actual == {stated}, _actual")
        return ast.increment_lineno(check, node.lineno - 1).body


def run_python(code: str, names: dict[str, object], path: Path, line: int = 1) -> None:
    """Run an example with the globals `names`, and check the values that its comments state.

    Tracebacks point into the page at `path`, where the example begins at `line`.
    """
    code = "\n" * (line - 1) + code
    assertions = _AssertStatedValues(stated_values(code))
    tree = assertions.visit(ast.parse(code))
    assert assertions.unchecked == {}, "a stated value must follow an expression statement"
    exec(compile(tree, str(path), "exec", dont_inherit=True), names)


def blocks(page: str, language: str = "sh") -> dict[str, str]:
    """Return the code in one language under each heading of a page that has any."""
    sections = re.split(r"^#+ (.*)\n", (DOCS / page).read_text(), flags=re.MULTILINE)[1:]
    code = re.compile(rf"^```{language}\n(.*?)^```", re.MULTILINE | re.DOTALL)
    found = zip(sections[::2], map(code.findall, sections[1::2]), strict=True)
    return {heading: "".join(texts) for heading, texts in found if texts}
