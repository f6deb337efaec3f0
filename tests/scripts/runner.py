"""Runs scenario scripts, and quotes them in the tour.

    ## name                 begins a section, which the tour quotes with <!-- script: name -->
    # text                  is a comment
    > put apple via=n1      calls `Scenario.put("apple", via="n1")`

All other lines that are not empty are recorded output. `python -m tests.scripts` rewrites them.
Read the diff before you commit it: the comments say what the output must show.
"""

import re
from pathlib import Path

from tests.scripts.scenario import Scenario

DIRECTORY = Path(__file__).parent
SCRIPTS = sorted(DIRECTORY.glob("*.txt"))
TOUR = DIRECTORY.parents[1] / "docs/internals/tour.md"

_EXCERPT = re.compile(r"(<!-- (\w+): (\w+) -->\n```text\n).*?```", re.DOTALL)


def recorded(script: str) -> str:
    """Run a script on a new cluster, and return it with the output that it produced."""
    scenario, lines = Scenario(), []
    for line in script.splitlines():
        if line.startswith(">"):
            words = line[1:].split()
            arguments = [word for word in words if "=" not in word]
            options = dict(word.split("=", 1) for word in words if "=" in word)
            try:
                getattr(scenario, arguments[0])(*arguments[1:], **options)
            except Exception as exc:
                exc.add_note(f"in the command: {line}")
                raise
            lines += [line, *(f"    {output}" for output in scenario.output)]
            scenario.output.clear()
        elif not line or line.startswith("#"):
            lines.append(line)
    return "\n".join(lines) + "\n"


def with_excerpts(page: str) -> str:
    """Return a page in which each marked block holds its script's section, without comments."""
    return _EXCERPT.sub(lambda found: f"{found[1]}{_section(found[2], found[3])}```", page)


def _section(script: str, name: str) -> str:
    _, heading, rest = (DIRECTORY / f"{script}.txt").read_text().partition(f"## {name}\n")
    if not heading:
        raise LookupError(f"{script}.txt has no section {name!r}")
    lines = rest.partition("\n## ")[0].splitlines()
    return "".join(f"{line}\n" for line in lines if line and not line.startswith("#"))
