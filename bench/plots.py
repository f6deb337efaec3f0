"""Draws the plots of the results page with matplotlib.

Invariants:
- A store has the same colour in every plot.
- Throughput plots show each round as well as the median, so that the spread is visible.
- Axes that span several orders of magnitude are logarithmic.
- The same results produce identical files.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from bench.target import SYSTEMS, BenchError
from kvnode.bench.histogram import Histogram

try:
    import matplotlib as mpl
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.ticker import FuncFormatter, NullFormatter
except ModuleNotFoundError as error:
    raise BenchError("plots need matplotlib: pip install -e '.[page]'") from error

Row: TypeAlias = Mapping[str, Any]
Drawn: TypeAlias = Figure
COLOURS = dict(
    zip(
        SYSTEMS,
        ("#1f5fa8", "#7fb2e5", "#2f8f5b", "#c23b3b", "#7a4fb0", "#c98a1b", "#555555", "#1b9e9e"),
        strict=True,
    )
)
_STYLE = {
    "font.size": 8.5,
    "axes.titlesize": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "#e4e4e4",
    "legend.frameon": False,
    "svg.hashsalt": "bench",
}
_PROBABILITIES = [1 - 10 ** -(step / 20) for step in range(101)]
_TICKS = (0.0, 0.5, 0.9, 0.99, 0.999, 0.9999)
_CLIENT = "client"
_COLUMNS_MAX = 5


def save(figure: Figure, path: Path) -> None:
    """Save a figure in the format that the file's extension names."""
    with mpl.rc_context(_STYLE):
        # Omit the date, so that the same results produce identical files.
        figure.savefig(path, dpi=130, metadata={"Date": None} if path.suffix == ".svg" else None)


def overview(rows: Sequence[Row], value_bytes: int) -> Figure:
    """Plot throughput, latency and CPU time per operation, with one row for each workload."""
    workloads = list(dict.fromkeys(row["workload"] for row in rows))
    with mpl.rc_context(_STYLE):
        figure = Figure(figsize=(10.5, 0.7 + 2.25 * len(workloads)), layout="constrained")
        grid = figure.subplots(len(workloads), 3, squeeze=False)
        for workload, (rates, latencies, costs) in zip(workloads, grid, strict=True):
            mine = [row for row in rows if row["workload"] == workload]
            _rates(rates, mine, workload)
            _latencies(latencies, mine)
            _costs(costs, mine)
        _legend(figure, [row["system"] for row in rows])
        figure.suptitle(f"{value_bytes:,}-byte values", x=0.01, ha="left", fontsize=10)
    return figure


def tails(latencies: Mapping[str, Mapping[str, Histogram]]) -> Figure:
    """Plot latency by percentile: one plot per workload and load level, one line per store."""
    columns = min(_COLUMNS_MAX, len({title.partition(",")[2] for title in latencies}))
    lines = -(-len(latencies) // columns)
    with mpl.rc_context(_STYLE):
        figure = Figure(figsize=(0.5 + 2.6 * columns, 0.7 + 2.3 * lines), layout="constrained")
        grid = figure.subplots(lines, columns, squeeze=False, sharey="row").flat
        stores: list[str] = []
        for axes, (title, by_store) in zip(grid, latencies.items(), strict=False):
            for store, histogram in by_store.items():
                _tail(axes, store, histogram)
                stores.append(store)
            axes.set_title(title, loc="left")
            _percentile_axis(axes)
        for axes in grid[len(latencies) :]:
            axes.set_visible(False)
        for axes in grid[::columns]:
            axes.set_ylabel("latency, ms")
        _legend(figure, stores)
    return figure


def losses(runs: Sequence[Row]) -> Figure:
    """Plot throughput, failures and worst latency around a node failure, one row per store."""
    with mpl.rc_context(_STYLE):
        figure = Figure(figsize=(10.5, 0.5 + 1.5 * len(runs)), layout="constrained")
        grid = figure.subplots(len(runs), 2, squeeze=False, sharex=True, sharey="col")
        for run, (counts, worst) in zip(runs, grid, strict=True):
            _course(run, counts, worst)
        grid[0][0].set_title("ops/s (failed operations in black)", loc="left")
        grid[0][1].set_title("worst latency, ms", loc="left")
        for axes in grid[-1]:
            axes.set_xlabel("seconds (a node is killed at the dotted line)")
    return figure


def scale(rows: Sequence[Row], warm: Sequence[float], cold: Sequence[float]) -> Figure:
    """Plot read latency against the number of keys, and for each second after a restart."""
    with mpl.rc_context(_STYLE):
        figure = Figure(figsize=(10.5, 2.9), layout="constrained")
        reads, starts = figure.subplots(1, 2)
        for in_flight in dict.fromkeys(row["in_flight"] for row in rows):
            mine = [row for row in rows if row["in_flight"] == in_flight]
            ratios = [row["x_p50"] for row in mine]
            reads.plot([row["keys"] for row in mine], ratios, "o-", label=f"{in_flight:,}")
        reads.set_xscale("log")
        reads.set_title("read p50, relative to the smallest data set", loc="left")
        reads.set_xlabel("keys")
        reads.legend(title="in flight")
        for label, p99s in (("with cache warm-up", warm), ("without", cold)):
            starts.plot(range(1, len(p99s) + 1), p99s, "o-", label=label)
        starts.set_title("p99 after a restart, ms", loc="left")
        starts.set_xlabel("second")
        starts.legend()
        for axes in (reads, starts):
            axes.set_ylim(bottom=0)
    return figure


# ---- Parts of plots ----


def _rates(axes: Axes, rows: Sequence[Row], workload: str) -> None:
    for store, x, row, width in _bars(axes, rows):
        axes.bar(x, row["ops_per_s"], width, color=COLOURS[store])
        runs = row["ops_per_s_runs"]
        axes.plot([x] * len(runs), runs, ".", color="black", markersize=2.5)
    axes.set_ylim(bottom=0)
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.0f}"))
    axes.set_title(f"{workload}: ops/s (one dot per round)", loc="left")


def _latencies(axes: Axes, rows: Sequence[Row]) -> None:
    """Draw a line from p50 to p99, and a tick at p99.9."""
    for store, x, row, width in _bars(axes, rows):
        latency, colour = row["latency_ms"], COLOURS[store]
        if latency["p50"] is None:  # No operation succeeded.
            continue
        axes.plot([x, x], [latency["p50"], latency["p99"]], color=colour, linewidth=3)
        axes.plot(x, latency["p50"], "o", color=colour, markersize=5)
        axes.plot(
            [x - width / 3, x + width / 3], [latency["p99.9"]] * 2, color=colour, linewidth=1.5
        )
    axes.set_yscale("log")
    _plain_numbers(axes)
    axes.set_title("latency, ms (dot p50, bar to p99, tick p99.9)", loc="left")


def _costs(axes: Axes, rows: Sequence[Row]) -> None:
    """Draw the nodes' CPU time per operation, with the client's stacked on top in a paler
    colour.
    """
    for store, x, row, width in _bars(axes, rows):
        spent = row["cpu_us_per_op"]
        client = spent[_CLIENT]
        nodes = sum(spent.values()) - client
        axes.bar(x, nodes, width, color=COLOURS[store])
        axes.bar(x, client, width, bottom=nodes, color=COLOURS[store], alpha=0.4)
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.0f}"))
    axes.set_title("CPU per operation, us (client in pale)", loc="left")


def _bars(axes: Axes, rows: Sequence[Row]) -> list[tuple[str, float, Row, float]]:
    """Return the store, x position, row and width of each bar, grouped by load level."""
    is_rated = any(row["rate"] is not None for row in rows)
    paces = list(dict.fromkeys(row["in_flight"] for row in rows))
    stores = list(dict.fromkeys(row["system"] for row in rows))
    width = 0.8 / len(stores)
    axes.set_xticks(range(len(paces)), [f"{pace:,}" for pace in paces])
    axes.set_xlabel(
        f"limit on operations in flight, at {rows[0]['rate']:,.0f} ops/s"
        if is_rated
        else "in flight"
    )
    axes.grid(visible=False, axis="x")
    shift = (len(stores) - 1) / 2
    return [
        (
            row["system"],
            paces.index(row["in_flight"]) + (stores.index(row["system"]) - shift) * width,
            row,
            width * 0.9,
        )
        for row in rows
    ]


def _tail(axes: Axes, store: str, histogram: Histogram) -> None:
    if not histogram.total:
        return
    # Skip the percentiles for which there are too few samples.
    shares = [share for share in _PROBABILITIES if 1 - share >= 1 / histogram.total]
    values = [histogram.quantile(share) / 1e6 for share in shares]
    axes.plot([1 / (1 - share) for share in shares], values, color=COLOURS[store], linewidth=1.4)


def _percentile_axis(axes: Axes) -> None:
    axes.set_xscale("log")
    axes.set_yscale("log")
    axes.set_xticks([1 / (1 - share) for share in _TICKS], [_percent(share) for share in _TICKS])
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.set_xlabel("percentile")
    _plain_numbers(axes)


def _percent(share: float) -> str:
    return f"{share * 100:.2f}".rstrip("0").rstrip(".")


def _plain_numbers(axes: Axes) -> None:
    plain = FuncFormatter(lambda value, _: f"{value:,.10g}")
    axes.yaxis.set_major_formatter(plain)
    axes.yaxis.set_minor_formatter(NullFormatter())


def _course(run: Row, counts: Axes, worst: Axes) -> None:
    tally = run["tally"]
    width_s = tally["window_ms"] / 1e3
    windows = tally["windows"]
    times = [place * width_s for place in range(len(windows))]
    done = [window[0] / width_s for window in windows]
    failed = [window[1] / width_s for window in windows]
    colour = COLOURS[run["system"]]
    counts.fill_between(times, done, step="post", color=colour, linewidth=0)
    counts.fill_between(times, failed, step="post", color="black", linewidth=0)
    counts.set_ylabel(run["system"], rotation=0, ha="right", fontweight="bold")
    counts.set_ylim(0, 2 * run["job"]["rate"])
    # Leave a gap for windows in which no operation finished.
    longest = [window[2] / 1e6 if window[0] or window[1] else math.nan for window in windows]
    worst.plot(times, longest, ".-", markersize=1.5, color=colour, linewidth=1)
    worst.set_yscale("log")
    _plain_numbers(worst)
    for axes in (counts, worst):
        axes.axvline(run["kill_after_s"], color="black", linewidth=0.8, linestyle=":")


def _legend(figure: Figure, stores: Sequence[str]) -> None:
    handles = [
        mpl.lines.Line2D([], [], color=COLOURS[store], linewidth=5, label=store)
        for store in dict.fromkeys(stores)
    ]
    figure.legend(handles=handles, loc="outside upper right", ncols=len(handles))
