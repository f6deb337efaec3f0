"""Copies the main comparisons with etcd and Redis from the results page to the README.

It also copies the cost per job of each job library to the table in the Redis recipes.

Invariants:
- Each figure is one unchanged cell of the page, and its row links to that cell's section.
- Each of the README's tables has at most nine rows, and keeps those in which kvnode is behind.
- A comparison is left out unless one section has measured both stores.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from bench.target import BenchError

_PAGE = "bench/results/README.md"
_PYTHON, _NATIVE = "Python clients", "native tools"


class _Headline(NamedTuple):
    """One row of a table in the README, and where the page has its two figures."""

    title: str
    generator: str
    step: str
    """The step of make.sh whose section has the figures."""
    column: str
    cells: Mapping[str, str]
    """The cells that select one row for each store, by column."""


class _Comparison(NamedTuple):
    """One of the README's tables."""

    head: str
    stores: tuple[str, str]
    """The names of the two stores on the page."""
    rows: tuple[_Headline, ...]


def _shop(title: str, column: str, fault: str = "none", callers: str = "50 tasks") -> _Headline:
    return _Headline(title, callers, "shop", column, {"fault": fault, "callers": callers})


def _load(workload: str, in_flight: int, size: int = 100) -> dict[str, str]:
    return {"workload": workload, "in flight": f"{in_flight:,}", "bytes": f"{size:,}"}


_BLOCKING_ROWS = tuple(
    _Headline(call, count, "blocking", "calls/s", {"call": call, "processes": count})
    for call in ("put", "get", "modify")
    for count in ("1", "8", "32")
)
_ETCD_ROWS = (
    _Headline("median latency of a put, ms", _NATIVE, "own", "p50 ms", _load("put", 1)),
    _Headline("puts per second, 1,024 at a time", _NATIVE, "own", "ops/s", _load("put", 1024)),
    # kvnode is furthest behind etcd at this size.
    _Headline(
        "puts of 100 kB per second, 16 at a time", _PYTHON, "large", "ops/s",
        _load("put", 16, 100_000),
    ),
    _Headline(
        "median latency of a compare-and-set, ms", _PYTHON, "cas", "p50 ms",
        {"callers": "1", "update": "CAS"},
    ),
    _Headline(
        "failed gets and puts when a node is killed", _PYTHON, "failover", "failed operations", {}
    ),
    _Headline(
        "failed gets and puts when a node is frozen", _PYTHON, "sick", "failed",
        {"sickness": "frozen"},
    ),
)  # fmt: skip
_SHOP_ROWS = (
    _shop("requests per second", "requests/s"),
    _shop("median latency of a request, ms", "p50 ms", callers="8 processes"),
    _shop("slowest request when a node is killed, ms", "slowest ms", "kill"),
    _shop("failed pushes when a node is killed", "failed pushes", "kill"),
    _shop("jobs queued twice when a node is frozen", "doubled", "freeze"),
)
_RULE = "|---|---|---:|---:|\n"
_BLOCKING = _Comparison(
    f"| calls per second | processes | kvnode | etcd |\n{_RULE}", ("kvnode", "etcd"), _BLOCKING_ROWS
)
_ETCD = _Comparison(
    f"| measurement | load generator | kvnode | etcd |\n{_RULE}", ("kvnode", "etcd"), _ETCD_ROWS
)
_SHOP = _Comparison(
    f"| measurement | callers | kvnode | Redis with Sentinel |\n{_RULE}",
    ("kvnode", "sentinel"),
    _SHOP_ROWS,
)


def updated_readme(text: str, page: str) -> str:
    """Return the README's text with the figures of the results page.

    Raises:
        BenchError: The README lacks one of the tables.
    """
    for head, stores, headlines in (_BLOCKING, _ETCD, _SHOP):
        rows = "".join(row for headline in headlines for row in _rows(headline, stores, page))
        text, found = re.subn(re.escape(head) + r"(\|.*\n)*", head + rows, text)
        if not found:
            raise BenchError(f"the README has no table that compares kvnode with {stores[1]}")
    return text


def updated_recipes(text: str, page: str) -> str:
    """Return the text of the Redis recipes with the costs per job of the results page.

    The first row that begins with a library's name gets its version and cost in the next two cells.
    """
    for section in page.split("\n## "):
        for row in _table(section) if "Data: `job-libraries.json" in section else ():
            if row["setting"] == "kvnode":
                cells = rf"^(\| {row['library']} \|)[^|]*\|[^|]*\|"
                figures = rf"\1 {row['version']} | {row['ms per job']} |"
                text = re.sub(cells, figures, text, count=1, flags=re.MULTILINE | re.IGNORECASE)
    return text


def _rows(headline: _Headline, stores: tuple[str, str], page: str) -> Iterator[str]:
    """Yield the README's row for a headline, if the page has its figure for both stores."""
    for section in page.split("\n## "):
        if f"Data: `{headline.step}.json" not in section:
            continue
        figures = {
            row["store"]: row[headline.column]
            for row in _table(section)
            if headline.cells.items() <= row.items()
        }
        if figures.keys() >= set(stores):
            anchor = re.sub(r"[^\w\- ]", "", section.partition("\n")[0].lower()).replace(" ", "-")
            title = f"[{headline.title}]({_PAGE}#{anchor})"
            cells = [title, headline.generator, *(figures[store] for store in stores)]
            yield f"| {' | '.join(cells)} |\n"


def _table(section: str) -> list[dict[str, str]]:
    """Return the rows of a section's only table, each with its cells by column."""
    head, _rule, *rows = (
        [cell.strip() for cell in line.strip("|").split("|")]
        for line in section.splitlines()
        if line.startswith("|")
    )
    return [dict(zip(head, row, strict=True)) for row in rows]
