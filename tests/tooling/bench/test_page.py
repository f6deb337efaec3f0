"""Tests of the results page and its plots, with synthetic results."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as command
from bench import failover, growth, page, report, ring, scale, single
from bench.__main__ import main
from bench.growth import Idle
from bench.target import BenchError
from kvnode.bench import summary
from tests.tooling.bench.results import MACHINE, a_loss
from tests.unit.bench.builders import a_job, a_result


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


def test_page_names_the_commit_the_machine_and_each_stores_caveats() -> None:
    text, _ = page.render([("one.json", results())])
    for reported in (
        "`c0ffee`",
        "2 processors",
        "Seed 5",
        "0.18 ms",
        "`one.json`",
        "grpcio 1.85.1",
    ):
        assert reported in text
    assert "- etcd: linearizable." in text
    assert "synced to disk before they are acknowledged" in text
    assert "kazoo" not in text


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


def test_page_includes_only_the_selected_plots() -> None:
    documents = [("one.json", results()), ("lost.json", losses())]
    text, plots = page.render(documents, only=["lost"])
    assert [plot.stem for plot in plots] == ["lost"]
    assert [line for line in text.splitlines() if line.startswith("![")] == ["![lost](lost.svg)"]
    with pytest.raises(BenchError, match="no plot named typo"):
        page.render(documents, only=["typo"])


def test_published_page_matches_its_result_files_and_plots() -> None:
    directory = Path(page.__file__).parent / "results"
    published = (directory / page.PAGE).read_text()
    names = re.findall(r"Data: `(.+?)`", published)
    assert sorted(names) == sorted(path.name for path in directory.glob("*.json.gz"))
    documents = [(name, command._read(directory / name)) for name in names]
    plots = [path.stem for path in directory.glob("*.svg")]
    assert page.render(documents, only=plots)[0] == published


def test_result_with_a_single_bar_gets_no_plot() -> None:
    def document(*systems: str) -> Mapping[str, Any]:
        made = report.document(
            machine=MACHINE,
            settings={"seed": 5, "durability": "synced"},
            notes={},
            results=[a_result(a_job("put"), system=system) for system in systems],
        )
        kept: Mapping[str, Any] = json.loads(json.dumps(made))
        return kept

    text, plots = page.render([("one.json", document("kvnode"))])
    assert "| put" in text
    assert plots == []
    assert len(page.render([("two.json", document("kvnode", "etcd"))])[1]) == 2


def test_section_title_says_if_native_benchmark_tools_were_used() -> None:
    assert (
        "## Workloads put and get on kvnode and etcd\n" in page.render([("one.json", results())])[0]
    )
    own: Any = results()
    own["settings"]["generator"] = "own"
    assert "etcd, with native benchmark tools\n" in page.render([("x", own)])[0]


def test_cluster_size_results_get_tables_and_a_plot(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    runs = [a_result(a_job("put"), system=f"{nodes} nodes") for nodes in (3, 9)]
    idles = [Idle(nodes=nodes, round=0, cpu_ms=8.0, wake_ups=300.0) for nodes in (3, 9)]
    rings = [ring.measured(5, 8, keys=10)]
    made = growth.document(
        machine=MACHINE, settings={"seed": 5}, results=runs, idles=idles, rings=rings
    )
    written = page.write([("growth.json", json.loads(json.dumps(made)))], tmp_path)
    assert [path.name for path in written] == ["README.md", "growth.svg"]
    lines = written[0].read_text().splitlines()
    assert sum(line.startswith("| ---:") for line in lines) == 3
    assert "| 9 | put | 4 | 1,000 | 30 | 10 | 40 | 1.00x | 10 |" in lines


def test_data_size_and_restart_results_get_two_tables_and_a_plot(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    figures = {"latency_ms": {"p50": 2.0, "p99": 9.0}, "nodes_us_per_op": 5.0, "ops_per_s": 100.0}
    run = {**figures, "resident_mib": 80.0, "round": 0, "in_flight": 1, "second": 0, "faults": {}}
    measured = {
        "reads": [{**run, "keys": keys} for keys in (10, 1_000)],
        "starts": [{**run, "is_warm": is_warm} for is_warm in (True, False)],
        "is_disk_cold": False,
    }
    made = scale.document(machine=MACHINE, settings={"seed": 5}, measured=measured)
    written = page.write([("scale.json", json.loads(json.dumps(made)))], tmp_path)
    assert [path.name for path in written] == ["README.md", "scale.svg"]
    text = written[0].read_text()
    assert "| 1,000 | 1 | 100 | 2.00 | 9.00 | 1.00x | 1.00x | 80 |" in text
    assert "| 1 | 9.0 | 9.0 |" in text
    assert "The page cache was not dropped" in text


def test_page_reports_failed_operations() -> None:
    assert "Failed" not in page.render([("one.json", results())])[0]
    text, _ = page.render([("one.json", results(Timeout=7))])
    assert "- **Failed**, kvnode, a, 100 B, 4 in flight: 7 Timeout." in text


def test_store_without_a_successful_operation_still_has_a_row() -> None:
    nothing = a_result(a_job("put"), system="etcd", operations=0, faults={"Timeout": 9})
    made = report.document(
        machine=MACHINE, settings={"seed": 5}, notes={}, results=[a_result(a_job("put")), nothing]
    )
    text, _ = page.render([("one.json", json.loads(summary.text(made)))])
    (row,) = (line.split(" | ") for line in text.splitlines() if "| etcd |" in line)
    assert row[4:9] == ["0", "", "-", "-", "-"]


def test_failover_results_get_a_table_and_a_plot() -> None:
    text, plots = page.render([("lost.json", losses())])
    assert "| x | 1 | 3 | 1 | 0.2 | 1,234 |" in text
    assert [(plot.stem, plot.kind) for plot in plots] == [("lost", "losses")]


def test_latencies_of_all_rounds_are_merged_into_one_distribution() -> None:
    _, plots = page.render([("one.json", results())])
    (tails,) = (plot.what[0] for plot in plots if plot.kind == "tails")
    assert tails["put, 4 in flight"]["kvnode"].total == 12_000
    assert list(tails["get, 4 in flight"]) == ["kvnode", "etcd"]


@pytest.mark.parametrize("document", [{}, {"format": 1}, {"format": 2}])
def test_file_that_is_not_a_result_file_is_rejected(document: Mapping[str, Any]) -> None:
    with pytest.raises(BenchError, match=r"one\.json: not a result"):
        page.render([("one.json", document)])


def test_same_results_produce_identical_files(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    documents = [("one.json", results("put")), ("lost.json", losses_of("etcd"))]
    first, second = (page.write(documents, tmp_path / name) for name in "ab")
    assert [path.name for path in first] == [
        *("README.md", "one-100B.svg", "one-100B-tails.svg", "lost.svg")
    ]
    assert [path.read_bytes() for path in first] == [path.read_bytes() for path in second]
    assert all(path.stat().st_size > 1000 for path in first)


def losses_of(system: str) -> Mapping[str, Any]:
    """Return the failover results under the name of a store that has a plot colour."""
    kept = losses()
    return {**kept, "runs": [{**run, "system": system} for run in kept["runs"]]}


def test_page_command_writes_the_page_and_its_plots(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("matplotlib")
    kept = tmp_path / "new" / "lost.json.gz"
    command._keep(kept, dict(losses_of("etcd")))
    assert kept.read_bytes().startswith(b"\x1f\x8b")
    assert main(["page", str(kept), "--to", str(tmp_path / "page"), "--form", "png"]) == 0
    assert str(tmp_path / "page" / "README.md") in capsys.readouterr().out
    assert (tmp_path / "page" / "lost.png").read_bytes().startswith(b"\x89PNG")
