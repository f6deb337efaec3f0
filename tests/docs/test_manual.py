"""Every link in the manual, and every page that the source names, must exist."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = [
    *sorted(ROOT.glob("*.md")),
    ROOT / "bench/README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
SOURCES = ("kvnode", "client", "proto", "tests", "bench")
FENCE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def anchor(heading: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


@cache
def anchors(page: Path) -> frozenset[str]:
    """Return the anchors of a page's headings, and those that it declares in HTML."""
    text = FENCE.sub("", page.read_text())
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return frozenset([*map(anchor, headings), *re.findall(r'<a id="([^"]+)"></a>', text)])


def broken(page: Path, text: str) -> list[str]:
    """Return the broken links of a page. Links to other sites are not checked."""
    found = []
    for link in re.findall(r"\]\(([^)\s]+)\)", FENCE.sub("", text)):
        path, _, heading = link.partition("#")
        target = (page.parent / path) if path else page
        if "://" in link or (target.exists() and (not heading or heading in anchors(target))):
            continue
        found.append(link)
    return found


def test_heading_is_converted_to_its_github_anchor() -> None:
    assert anchor("Read, change, put back") == "read-change-put-back"
    assert anchor("What `status` says") == "what-status-says"


def test_link_to_a_missing_file_or_heading_is_reported() -> None:
    text = "[a](gone.md) [b](README.md#gone) [c](#gone) [d](README.md) [e](https://example.org)"
    assert broken(ROOT / "README.md", text) == ["gone.md", "README.md#gone", "#gone"]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_page_has_no_broken_links(page: Path) -> None:
    assert broken(page, page.read_text()) == []


def test_every_page_that_a_source_names_exists() -> None:
    paths = [
        path for top in SOURCES for path in (ROOT / top).rglob("*.py*") if path.suffix != ".pyc"
    ]
    named = {
        (page, str(path.relative_to(ROOT)))
        for path in paths
        for page in re.findall(r"docs/[\w/-]+\.md\b", path.read_text())
    }
    assert [each for each in sorted(named) if not (ROOT / each[0]).exists()] == []


def rows_of(text: str) -> list[dict[str, str]]:
    lines = [line.strip("|").split("|") for line in text.splitlines() if line.startswith("|")]
    head, _rule, *rows = ([cell.strip() for cell in line] for line in lines)
    return [dict(zip(head, row, strict=True)) for row in rows]


@pytest.mark.parametrize(
    ("load", "heading", "peer"),
    [
        ("processes", "etcd", "etcd"),
        ("load generator", "etcd", "etcd"),
        ("callers", "Redis with Sentinel", "sentinel"),
    ],
)
def test_each_figure_of_the_readme_is_one_cell_of_the_linked_results_and_names_its_load(
    load: str, heading: str, peer: str
) -> None:
    blocks = (ROOT / "README.md").read_text().split("\n\n")
    (table,) = (block for block in blocks if f"| {load} | kvnode | {heading} |\n" in block)
    parts = (ROOT / "bench/results/README.md").read_text().split("\n## ")
    sections = {anchor(part.partition("\n")[0]): part for part in parts}
    rows = rows_of(table)
    assert 0 < len(rows) <= 9
    for row in rows:
        title = next(iter(row.values()))
        (link,) = re.findall(r"\(bench/results/README.md#(.+)\)", title)
        assert ("native" in row.get("load generator", "")) == ("native" in link)
        columns = []
        for store, figure in (("kvnode", row["kvnode"]), (peer, row[heading])):
            is_failure = title.startswith(("[failed", "[jobs queued twice"))
            assert re.fullmatch(r"[\d,]+ of [\d,]+" if is_failure else r"[\d,]+(\.\d+)?", figure)
            results = [each for each in rows_of(sections[link]) if each["store"] == store]
            columns.append({name for each in results for name in each if each[name] == figure})
        assert set.intersection(*columns), row
