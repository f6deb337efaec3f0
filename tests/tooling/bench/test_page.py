"""Tests of the results page and its plots, with synthetic results."""

from __future__ import annotations

import json
import re
import shlex
from collections import Counter
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from bench import __main__ as command
from bench import (
    bulk,
    cache,
    failover,
    headlines,
    isolation,
    overload,
    page,
    regions,
    removals,
    report,
    scale_out,
    single,
    space,
    tables,
    web_calls,
)
from bench.__main__ import main
from bench.arguments import parser
from bench.redis_clients import scenario, stores
from tests.tooling.bench.results import MACHINE, a_loss, page_of
from tests.unit.bench.builders import a_job, a_result

pytestmark = pytest.mark.slow


def results(*workloads: str, **faults: int) -> Mapping[str, Any]:
    """Return three rounds in which kvnode does 1,000, 2,000 and 9,000 ops/s, and etcd 1,000."""
    runs = [
        a_result(a_job(workload, tag=str(number)), number, system=system, operations=operations)
        for number, ours in enumerate((1000, 2000, 9000))
        for workload in workloads or ("put", "get")
        for system, operations in (("kvnode", ours), ("etcd", 1000))
    ]
    if faults:
        runs.append(a_result(a_job("a"), system="kvnode", faults=faults))
    made = report.document(
        machine=MACHINE,
        settings={"seed": 5, "durability": "synced"},
        notes={"etcd": ["linearizable"]},
        results=runs,
    )
    kept: Mapping[str, Any] = json.loads(json.dumps(made))
    return kept


def losses() -> Mapping[str, Any]:
    made = failover.document(machine=MACHINE, settings={"seed": 5}, results=[a_loss()])
    kept: Mapping[str, Any] = json.loads(json.dumps(made))
    return kept


def test_ratio_is_the_median_of_the_per_round_ratios() -> None:
    text, _ = page.render([("one.json", results())])
    rows = [line.split(" | ") for line in text.splitlines() if line.startswith("| put")]
    assert [(row[3], row[4], row[5].strip()) for row in rows] == [
        ("kvnode", "2,000", ""),
        ("etcd", "1,000", "2.00x"),
    ]


def test_page_says_if_the_measured_tree_had_uncommitted_changes() -> None:
    assert "uncommitted" not in page.render([("one.json", results())])[0]
    modified = {**results(), "machine": {**MACHINE, "commit": "c0ffee+"}}
    assert "`c0ffee` **with uncommitted changes**" in page.render([("one.json", modified)])[0]


def test_page_gives_the_throughput_and_cpu_time_of_batches_per_key() -> None:
    document = results("put-many", "put")
    cpu_us = sum(document["medians"][0]["cpu_us_per_op"].values())
    text, _ = page.render([("one.json", document)])
    assert f"1,000,000 keys/s, and {cpu_us / 500:,.1f} us of CPU per key" in text
    assert "- put on" not in text


def test_single_operations_are_compared_with_the_put_of_the_same_client_and_round() -> None:
    calls = {"client": 100.0, "n1": 1000.0}
    rows = [
        {"client": "AsyncClient", "operation": "put", "p50_ms": [9.0, 9.0, 9.0], "calls": calls},
        {"client": "Client", "operation": "put", "p50_ms": [1.0, 2.0, 4.0], "calls": calls},
        {"client": "Client", "operation": "incr", "p50_ms": [3.0, 6.0, 4.0], "calls": calls},
    ]
    document = single.document(machine=MACHINE, settings={}, rows=rows)
    text, _ = page.render([("single.json", document)])
    assert "| Client | incr | 4.00 | 3.00x | 1,100 | 100 |" in text


def test_a_global_put_is_compared_with_the_round_trip_and_a_local_one_with_no_delay() -> None:
    rows = [
        {"figure": "local put p50, ms", "direct": [1, 2, 4], "delayed": [3, 6, 4]},
        {"figure": "global put p50, ms", "direct": [2], "delayed": [88]},
    ]
    document = regions.document(machine=MACHINE, settings={}, rows=rows)
    text, _ = page.render([("regions.json", document)])
    assert "| local put p50, ms | 2.00 | 4.00 | 3.00x |" in text
    assert "| global put p50, ms | 2.00 | 88.00 | 1.10 round trips |" in text


def test_published_page_and_readme_match_the_result_files_and_plots() -> None:
    directory = Path(page.__file__).parent / "results"
    published = (directory / page.PAGE).read_text()
    names = re.findall(r"Data: `(.+?)`", published)
    assert sorted(names) == sorted(path.name for path in directory.glob("*.json.gz"))
    documents = [(name, command._read(directory / name)) for name in names]
    plots = [path.stem for path in directory.glob("*.svg")]
    assert page.render(documents, only=plots)[0] == published
    readme = (directory.parents[1] / "README.md").read_text()
    assert headlines.updated_readme(readme, published) == readme


def test_only_a_section_from_another_commit_names_its_own() -> None:
    other = {**results(), "machine": {**MACHINE, "commit": "decade"}}
    text, _ = page.render([("a.json", results()), ("b.json", results()), ("c.json", other)])
    named = re.findall(r"(?:commit|Data:) `(.+?)`", text)
    assert named == ["c0ffee", "a.json", "b.json", "decade", "c.json"]


def test_isolation_is_compared_with_no_isolation_in_the_same_round() -> None:
    rates = {"not isolated": [10, 20, 40], "isolated": [20, 80, 80], "baseline": [5, 5, 5]}
    measured = {"baseline": "old", "rows": [{"command": "ZADD", **rates}]}
    document = isolation.document(machine=MACHINE, settings={}, measured=measured)
    assert "| ZADD | 80 | 20 | 2.00x |\n" in page.render([("isolation.json", document)])[0]
    assert isolation.table(document)[1] == ["ZADD", "80", "20", "2.00x", "5", "16.00x"]


def test_web_calls_are_compared_with_a_get_and_with_the_baseline_of_the_same_round() -> None:
    p50_ms = {
        "get": {"own": [1, 2, 4], "baseline": [1, 1, 1]},
        "hash get": {"own": [2, 8, 8], "baseline": [4, 16, 4]},
    }
    cpu_us = {"own": [900, 1200, 1500], "baseline": [1000, 2000, 2000]}
    rows = [
        {"callers": 50, "keys": 1, "call": call, "p50_ms": p50_ms[call], "cpu_us": cpu_us}
        for call in p50_ms
    ]
    memory_mib = {"own": [90, 100, 150], "baseline": [100, 100, 100]}
    measured = {"baseline": "decade", "rows": rows, "memory_mib": memory_mib}
    document = web_calls.document(machine=MACHINE, settings={}, measured=measured)
    text, _ = page.render([("web-calls.json", document)])
    own = "| hash get | 50 | 1 | 8.00 | 2.00 gets | 1,200 |"
    assert f"{own} 4.00 | 4.00 gets | 2,000 | 0.50x | 0.50-2.00 | 0.75x | 0.60-0.90 |" in text
    assert "| at the end | 150 | 100 | 1.50x |" in text
    text, _ = page.render([("web-calls.json", {**document, "baseline": None})])
    assert f"{own}\n" in text


def test_readme_leaves_out_a_comparison_that_lacks_one_of_the_stores() -> None:
    def table(*rows: tuple[str, str, int]) -> list[list[str]]:
        document = {
            "format": page.FORMAT, "kind": "sick", "machine": MACHINE,
            "settings": {"rate": 300, "keys": 10},
            "rows": [dict(zip(("store", "sickness", "failed"), row, strict=True)) for row in rows],
        }  # fmt: skip
        text, _ = page.render([("sick.json.gz", document)])
        readme = f"{headlines._BLOCKING.head}\n{headlines._SHOP.head}\n{headlines._ETCD.head}"
        lines = headlines.updated_readme(readme, text).splitlines()
        return [line.strip(" |").split(" | ")[2:] for line in lines[8:]]

    rows = [("kvnode", "frozen", 0), ("kvnode", "stalled_syncs", 1), ("etcd", "stalled_syncs", 928)]
    assert table(*rows) == []
    assert table(*rows, ("etcd", "frozen", 922)) == [["0", "922"]]


@pytest.mark.parametrize("kind", ["scale-out", "saturation"])
def test_page_counts_the_overloaded_calls_of_all_rounds(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = iter([0, 7, 0])

    def run(_plan: object, *, clusters: int, nodes: int) -> dict[str, scale_out.Rates]:
        refused = next(refusals) if clusters == 1 else 0
        return dict.fromkeys(("put", "get"), scale_out.Rates(1, 1, 1, 1, 1_000, refused))

    monkeypatch.setattr(scale_out, "run", run)
    text = page_of([kind, "--sizes", "6", "--rounds", "3"], tmp_path)
    assert "| 7 of 3,007 | 0 of 3,000 |" in text
    assert "was not measured" not in text


def test_joins_and_refills_become_a_section(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "_create", lambda directory, *_: directory.mkdir() or directory)
    monkeypatch.setattr(bulk, "_run", lambda case, *_: {"seconds": len(case)})
    text = page_of(["bulk", "join", "refill", "--dir", str(tmp_path)], tmp_path)
    assert "| join | this | 4 |\n| refill | this | 6 |" in text


def test_reclaimed_space_becomes_a_section(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space, "removals", lambda *_: [{"removal": "delete", "MB after": 3}])
    assert "| delete | 3 |" in page_of(["space"], tmp_path)


def test_removals_become_a_section(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    row = {"removal": "DEL set", "client": "Redis", "ms": [1, 2, 3, 4, "Timeout after 5"]}
    monkeypatch.setattr(removals, "measure", lambda *_: [row])
    text = page_of(["removals", "--dir", str(tmp_path)], tmp_path)
    assert "| DEL set | Redis | 1 | 2 | 3 | 4 | Timeout after 5 |" in text


def test_tables_become_a_section(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ms = dict.fromkeys(tables._BUDGETS, 3.0) | dict.fromkeys(tables._BUDGETS.values(), 4.0)
    monkeypatch.setattr(tables, "measure", lambda *_: ms)
    text = page_of(["tables", "--dir", str(tmp_path)], tmp_path)
    assert "| first page of 20 | 3.0 | eight gets | 4.0 | 0.75 |" in text


def test_a_busy_key_becomes_a_section(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def crowd(*_: object) -> tuple[Counter[str], float]:
        return Counter(acknowledged=150, Overloaded=2, Timeout=1), 0.5

    monkeypatch.setattr(overload, "_crowd", crowd)
    monkeypatch.setattr(overload.cluster, "started", lambda _: nullcontext(Mock()))
    assert "| 600 | 10 | 6 | 0 | 3 | 0.5 |" in page_of(["overload", "busy-key"], tmp_path)


def test_hit_rates_become_a_section(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = iter([cache.Outcome(61.0, 300, 1.0), cache.Outcome(62.5, 298, 1.0)])
    monkeypatch.setattr(cache, "replay", lambda *_: next(outcomes))
    for name in ("program", "_kvnode", "redis_store"):
        monkeypatch.setattr(cache, name, lambda *_: nullcontext())
    text = page_of(["cache", "--keys", "10", "--requests", "10"], tmp_path)
    assert "| kvnode | 300 | 61.0 | -1.5 |" in text


@pytest.mark.parametrize("lost", [0, 1])
def test_redis_libraries_become_a_section_and_a_lost_write_fails_the_command(
    lost: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = scenario.Counts(Counter(acknowledged=9, failed=2, lost=lost), slowest_ms=1_500)
    monkeypatch.setattr(scenario, "run", lambda _, clients, *__: dict.fromkeys(clients, counts))
    for name in ("kvnode", "redis_sentinel"):
        monkeypatch.setattr(stores, name, lambda *_, **__: nullcontext())
    text = page_of(["redis-clients", "--clients", "redis-py-cluster", "django"], tmp_path, lost)
    assert f"| sentinel | django | 9 | 2 | 0 | 0 | {lost} | 1.5 |" in text
    assert "| kvnode | redis-py-cluster |" in text
    assert "| sentinel | redis-py-cluster |" not in text


def test_every_step_of_the_script_has_valid_arguments_and_a_section() -> None:
    script = (Path(page.__file__).parent / "results/make.sh").read_text()
    for name, words in re.findall(r"^(load|short)=\((.*)\)$", script, re.MULTILINE):
        script = script.replace(f'"${{{name}[@]}}"', words)
    steps = [shlex.split(line) for line in re.findall(r"^step \S+ (.*)", script, re.MULTILINE)]
    assert steps
    for words in steps:
        parser(command._DOES).parse_args([word for word in words if word != "--"])
        assert words[0] in page._SECTIONS


def test_page_reports_failed_operations() -> None:
    assert "Failed" not in page.render([("one.json", results())])[0]
    text, _ = page.render([("one.json", results(Timeout=7))])
    assert "- **Failed**, kvnode, a, 100 B, 4 in flight: 7 Timeout." in text


def test_latencies_of_all_rounds_are_merged_into_one_distribution() -> None:
    _, plots = page.render([("one.json", results())])
    (tails,) = (plot.what[0] for plot in plots if plot.kind == "tails")
    assert tails["put, 4 in flight"]["kvnode"].total == 12_000
    assert list(tails["get, 4 in flight"]) == ["kvnode", "etcd"]


def losses_of(system: str) -> Mapping[str, Any]:
    """Return the failover results under the name of a store that has a plot colour."""
    kept = losses()
    return {**kept, "runs": [{**run, "system": system} for run in kept["runs"]]}


@pytest.mark.parametrize("system", ["etcd", "chain"])
@pytest.mark.long  # CI lacks the benchmarks' own dependencies.
def test_page_command_writes_the_page_and_its_plots(
    system: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("matplotlib")
    kept = tmp_path / "new" / "lost.json.gz"
    command._keep(kept, dict(losses_of(system)))
    assert kept.read_bytes().startswith(b"\x1f\x8b")
    assert main(["page", str(kept), "--to", str(tmp_path / "page"), "--form", "png"]) == 0
    assert str(tmp_path / "page" / "README.md") in capsys.readouterr().out
    assert (tmp_path / "page" / "lost.png").read_bytes().startswith(b"\x89PNG")
