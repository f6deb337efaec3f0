"""The text form of a sequence: one step on each line, written like a call.

    PutMany(collection='large', count=5000)
    Kill(node='n3')

Arguments that have their default value are left out. Lines that begin with # are comments.
"""

from __future__ import annotations

import ast
import dataclasses
from collections.abc import Iterable

from tests.model.steps.base import STEP_TYPES, Step


def format_step(step: Step) -> str:
    arguments = [
        f"{each.name}={getattr(step, each.name)!a}"
        for each in dataclasses.fields(step)
        if getattr(step, each.name) != each.default
    ]
    return f"{type(step).__name__}({', '.join(arguments)})"


def format_steps(steps: Iterable[Step]) -> str:
    return "".join(f"{format_step(step)}\n" for step in steps)


def parse_steps(text: str) -> list[Step]:
    """Return the steps of a text. Nothing in it is executed. Raises: ValueError."""
    steps = []
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        try:
            call = ast.parse(line, mode="eval").body
            if call.args:
                raise ValueError("arguments must be named")
            arguments = {each.arg: ast.literal_eval(each.value) for each in call.keywords}
            steps.append(STEP_TYPES[call.func.id](**arguments))
        except (SyntaxError, AttributeError, KeyError, TypeError, ValueError) as error:
            raise ValueError(f"line {number} is not a step: {line} ({error!r})") from error
    return steps
