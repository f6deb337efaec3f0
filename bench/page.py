"""Generates the results page, in Markdown with plots, from saved result files.

The page begins with the machine. Each file then becomes one section.

Invariants:
- A ratio is the median of the per-round ratios, never a ratio of medians.
- Failed operations are always reported.
- The page names the commit that was measured, and says if the tree had uncommitted changes. A
  section from another commit or machine names its own.
- The page has no manual edits, so the same files always produce the same page.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from bench import (
    blocking,
    cas,
    data_types,
    idle,
    isolation,
    rates,
    regions,
    removals,
    report,
    resp,
    scale,
    scale_out,
    single,
    starting,
    tables,
    web_calls,
)
from bench.target import BenchError
from kvnode.bench.histogram import Histogram
from kvnode.bench.workload import WORKLOADS
from kvproto.text.formatting import listed

Document: TypeAlias = Mapping[str, Any]
OURS = "kvnode"
PAGE = "README.md"
FORMAT = 2
_SETUP = ("commit", "processor", "processors", "system", "python", "packages")
_HEAD = """# Benchmark results

`python -m bench page` generates this page from the result files in this directory. The
[benchmark guide](../README.md) explains the workloads, the columns and each store's guarantees.

All nodes and the load generator shared one machine. Unless a section says otherwise, each store has
three nodes, and syncs writes to disk before it acknowledges them. Figures are medians over
alternating rounds. A ratio is the median of the rounds' ratios, so it can differ from the ratio of
the medians beside it. Sections differ in their keys and load generators, and a virtual machine's
speed drifts, so compare figures only within a section.
"""


class Plot(NamedTuple):
    """A plot on the page: its file name, and the function and arguments in bench/plots.py."""

    stem: str
    kind: Literal["overview", "tails", "losses", "scale"]
    what: tuple[Any, ...]


def write(
    documents: Sequence[tuple[str, Document]],
    to: Path,
    *,
    form: str = "svg",
    only: Collection[str] | None = None,
) -> list[Path]:
    """Write the page and its plots, and return the paths of the files.

    Args:
        documents: The file name and contents of each result file.
        to: The output directory.
        form: The image format of the plots.
        only: The names of the plots to include, without extension, or None for all.

    Raises:
        BenchError: A file has the wrong format, a plot is unknown, or matplotlib is missing.
    """
    from bench import plots  # noqa: PLC0415 (matplotlib is optional and slow to import)

    text, wanted = render(documents, form=form, only=only)
    to.mkdir(parents=True, exist_ok=True)
    page = to / PAGE
    page.write_text(text)
    written = [page]
    for plot in wanted:
        written.append(to / f"{plot.stem}.{form}")
        plots.save(getattr(plots, plot.kind)(*plot.what), written[-1])
    return written


def render(
    documents: Sequence[tuple[str, Document]],
    *,
    form: str = "svg",
    only: Collection[str] | None = None,
) -> tuple[str, list[Plot]]:
    """Return the page's text and its plots. The arguments are as for `write`."""
    for name, document in documents:
        if document.get("format") != FORMAT or document.get("kind") not in _SECTIONS:
            raise BenchError(f"{name}: not a result file of `python -m bench` in format {FORMAT}")
    first = documents[0][1]["machine"]
    parts = [_HEAD, _origin(first)]
    plots: list[Plot] = []
    for name, document in documents:
        lines, drawn = _SECTIONS[document["kind"]](name, document)
        lines.insert(1, _source(name, document["settings"]))
        if any(document["machine"][field] != first[field] for field in _SETUP):
            lines.insert(1, _origin(document["machine"]))
        drawn = [one for one in drawn if only is None or one.stem in only]
        parts += [
            "\n".join(lines).rstrip() + "\n",
            *(f"![{one.stem}]({one.stem}.{form})\n" for one in drawn),
        ]
        plots += drawn
    if unknown := sorted(set(only or ()) - {one.stem for one in plots}):
        raise BenchError(f"these results have no plot named {', '.join(unknown)}")
    return "\n".join(parts), plots


def _runs(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    rows = document["medians"]
    settings = document["settings"]
    stores = listed([*dict.fromkeys(row["system"] for row in rows)])
    workloads = [*dict.fromkeys(row["workload"] for row in rows)]
    title = f"{'Workload' if len(workloads) == 1 else 'Workloads'} {listed(workloads)} on {stores}"
    if len(sizes := sorted({row["value_bytes"] for row in rows})) > 1:
        title += f", with values of {listed([f'{size / 1000:g}' for size in sizes])} kB"
    if settings.get("generator") == "own":
        title += ", with native benchmark tools"
    if settings.get("durability") == "defaults":
        title += ", with default durability"
    lines = [_heading(title), *_notes(document["notes"])]
    lines += [*_table(rows), *_per_key(rows), *_failures(rows)]
    plots = []
    for size in dict.fromkeys(row["value_bytes"] for row in rows):
        of_size = [row for row in rows if row["value_bytes"] == size]
        if len({(row["system"], row["in_flight"], row["rate"]) for row in of_size}) == 1:
            continue  # A single bar adds nothing to the table.
        stem = f"{_stem(name)}-{size}B"
        plots.append(Plot(stem, "overview", (of_size, size)))
        plots.append(Plot(f"{stem}-tails", "tails", (_tails(document, size),)))
    return lines, plots


def _losses(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    runs = document["runs"]
    about = (
        "The node is the leader if the store has one. Its process is killed, which peers notice\n"
        "sooner than a machine that stops responding. Operations count from the kill on, and are\n"
        "summed over the rounds. The other figures are medians.\n"
    )
    lines = [_heading("Killing a node under load"), about]
    if rate := document["settings"].get("rate"):
        lines.append(f"The client starts {rate:,.0f} operations per second.\n")
    if document["settings"].get("durability") == "defaults":
        lines.append("Each store uses its default durability settings.\n")
    lines += _notes({run["system"]: run["notes"] for run in runs})
    head = (
        "store",
        "rounds",
        "failed operations",
        "seconds with errors",
        "longest stall, s",
        "worst latency, ms",
    )
    lines += ["| " + " | ".join(head) + " |", "|---|" + "---:|" * (len(head) - 1)]
    for store in dict.fromkeys(run["system"] for run in runs):
        seen = [run["outage"] for run in runs if run["system"] == store]
        error_s, silent_s, worst_ms = (
            statistics.median(outage[name] for outage in seen)
            for name in ("error_s", "silent_s", "worst_ms")
        )
        failed = report.out_of(*(sum(each[name] for each in seen) for name in ("failed", "total")))
        lines.append(
            f"| {store} | {len(seen)} | {failed} | {error_s:.0f} | {silent_s:.1f} | "
            f"{worst_ms:,.0f} |"
        )
    first = [run for run in runs if run["round"] == 0]
    return [*lines, ""], [Plot(_stem(name), "losses", (first,))]


def _scaled(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "Reads choose their keys uniformly, and the page cache is warm. The memory is the largest\n"
        "resident size of any node.\n"
    )
    lines = [_heading("Cost of more keys"), about]
    runs = [*document["reads"], *document["starts"]]
    if failed := sum(sum(run["faults"].values()) for run in runs):
        lines.append(f"**Failed**: {failed:,} reads.\n")
    if document["starts"] and not document["is_disk_cold"]:
        lines.append(
            "The page cache was not dropped before the restarts, because that needs root.\n"
        )
    starts = [scale.after_starts(document["starts"], is_warm=is_warm) for is_warm in (True, False)]
    lines += _markdown_tables(scale.tables(document))
    return lines, [Plot(_stem(name), "scale", (document["medians"], *starts))]


def _started(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    lines = [_heading("Startup time of a new cluster")]
    return [*lines, *_markdown_tables([starting.table(document)])], []


def _scaled_out(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "One cluster is compared with as many nodes in separate clusters of three, which run at\n"
        f"once. One process keeps {document['settings']['in_flight']} operations in flight "
        "for each node. The segments are TCP segments\n"
        "with data, including heartbeats. A large cluster sends smaller messages, because the "
        "calls that\nfollow one response go to different groups.\n\n"
        "**The ratio shows the overhead of a large cluster, and not its scaling,** because both "
        f"sides\nshare the same {document['machine']['processors']} processors. Scaling across "
        "machines has not been measured.\n"
    )
    lines = [_heading("Throughput of larger clusters"), about, _about_overloaded(document)]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _saturated(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "One cluster is compared with as many nodes in separate clusters of three, with "
        f"{document['settings']['in_flight']} operations\n"
        "in flight for each node. The CPU time is that of all nodes together, without the client.\n"
        "It limits the throughput when each node has its own machine. The ratio divides the large\n"
        "cluster's CPU time by that of the separate ones, so 1 means no overhead.\n"
    )
    title = "CPU time of larger clusters at saturation"
    lines = [_heading(title), about, _about_overloaded(document)]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _about_overloaded(document: Document) -> str:
    how_often = "The last two columns count such calls in all rounds together."
    if "Overloaded" not in document["rows"][0]:
        how_often = "How often that happened was not measured in this run."
    return (
        "A call that raises `Overloaded` does not count as an operation, and its caller pauses "
        f"for {scale_out.SHED_PAUSE_S:g} s.\n{how_often}\n"
    )


def _bulk_work(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "Three nodes hold {keys:,} keys of {value_bytes:,} bytes, and serve {rate:,g} gets a "
        "second meanwhile.\nA join adds a fourth node, and a refill starts one of the three with "
        "an empty data directory.\nThe times include the start of that node. Each row is one run.\n"
    ).format_map(document["settings"])
    lines = [_heading("Joins and refills"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _disk_space(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "This is one run of `python -m bench space --only {only} --megabytes {megabytes}`. Sizes "
        "are those of\none node's store. The [guide](../README.md#other-benchmarks) says what it "
        "measures.\n"
    ).format_map(document["settings"])
    lines = [_heading("Reclaiming disk space"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _idle(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "All nodes share one machine. After the idle period, one client writes and reads while\n"
        "nodes of different groups are killed. The last of several is frozen instead.\n"
    )
    lines = [_heading("Startup and idle cost by cluster size"), about]
    return [*lines, *_markdown_tables([idle.table(document)])], []


def _single(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "Values have 100 bytes, and a range returns ten entries. The Python calls are those of\n"
        "the client and all three nodes together.\n"
    )
    lines = [_heading("Operations with one request in flight"), about]
    return [*lines, *_markdown_tables([single.table(document)])], []


def _compared_and_set(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "All callers increment one counter. `CAS` starts from the value that the caller saw last,\n"
        "and `read + CAS` reads the key first. Both retry with the value that a failed condition\n"
        "returns. `next_number` is not a compare-and-set: kvnode computes the number itself, so\n"
        "no attempt fails. Only successful updates count, and their latency includes all retries.\n"
        "Errors are attempts that timed out or failed otherwise, in all rounds together.\n"
        "The callers share one client. The same caller tends to win repeatedly, so read the p99.\n"
    )
    title = f"Compare-and-set of one key on {listed([*document['notes']])}"
    lines = [_heading(title), about, *_notes(document["notes"])]
    return [*lines, *_markdown_tables([cas.table(document)])], []


def _redis_protocol(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "`redis-benchmark` connects to one of three kvnode nodes. `kvclient` uses all three, with\n"
        "as many callers as the tool has commands in flight, and the ratio compares these two.\n"
        "Redis is a primary with two replicas and `appendfsync always`. It replies once its own\n"
        "disk has a write, and reads from memory, whereas kvnode waits for two nodes in both\n"
        "cases. There are 10,000 keys, and values have 100 bytes.\n"
    )
    lines = [_heading("The Redis protocol"), about]
    return [*lines, *_markdown_tables([resp.table(document)])], []


def _isolation(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "`redis-benchmark` has 50 connections to one node. The ratio divides the rate with\n"
        "`isolate_commands`, which is the default, by the rate without it.\n"
        "In `LPUSH with BRPOP`, half of the connections push and half pop, and items are counted.\n"
    )
    lines = [_heading("Redis commands and their isolation"), about]
    return [*lines, *_markdown_tables([isolation.table({**document, "baseline": None})])], []


def _web_calls(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "The callers share one `AsyncClient`. A hash has five fields of 100 bytes, and a sorted\n"
        "set has five members. The cost divides a call's median latency by that of a put or a get\n"
        "with the same callers and keys. A shop request renews a session, reads a cart, adds an\n"
        "item and appends a job to one shared list. The CPU time per call and the resident memory\n"
        "are those of all three nodes together.\n"
    )
    if baseline := document["baseline"]:
        about += f"The baseline is commit `{baseline}`. A ratio below 1 is an improvement on it.\n"
    lines = [_heading("The calls of a web request"), about]
    return [*lines, *_markdown_tables(web_calls.tables(document))], []


def _rates(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        f"The baseline is commit `{document['baseline']}`. A ratio below 1 is slower.\n"
        "The [guide](../README.md#comparing-two-versions-of-kvnode) describes the calls.\n"
    )
    lines = [_heading("The basic calls beside the last release"), about]
    return [*lines, *_markdown_tables([rates.table(document)])], []


def _blocking(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "Each process makes one call at a time. The CPU times are microseconds per call. A store\n"
        "that is named after a commit is an earlier kvnode. The\n"
        "[guide](../README.md#blocking-processes) describes the calls.\n"
    )
    lines = [_heading("Blocking processes on kvnode and etcd"), about]
    return [*lines, *_markdown_tables([blocking.table(document)])], []


def _shop(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "Each caller repeats a request that renews a session, reads the cart, adds an item and "
        "pushes a job.\nTasks share one asynchronous client, and each process has its own blocking "
        "client.\nRedis has Sentinel, `appendfsync always`, `WAIT 1` after each "
        "write, and a\n`down-after-milliseconds` of {down_after_ms:,}. The tasks retry an "
        "operation for up to {timeout_s:g} s. A node fails\nafter a third of the run and stays "
        "down. Each row is one run. A stall delays only one request of each\ncaller, so read the "
        "slowest request together with the p99. The [guide](../README.md#the-shops-requests)\n"
        "explains the method and the columns.\n"
    ).format_map(document["settings"])
    lines = [_heading("A shop's requests, beside Redis with Sentinel"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _feed(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        f"Throughput is measured with {document['settings']['in_flight']:,} puts in flight, and "
        "latency with one put after a pause.\n"
        "A delay is negative if the event arrives before the put's acknowledgement.\n"
        "The ratios divide the puts with a feed by those without, the events by the puts with a\n"
        "feed, and a delay by the latency of the same store's put.\n"
    )
    rows = [{each: row[each] for each in ("figure", "median", "ratio")} for row in document["rows"]]
    lines = [_heading("The change feed"), about]
    return [*lines, *_markdown_tables([report.tabulated(rows)])], []


def _hit_rates(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    settings = document["settings"]
    about = (
        f"An evicting keyspace and one redis-server each serve the same {settings['requests']:,} "
        f"requests for {settings['keys']:,} keys,\n"
        "as a look-aside cache. The trace is Zipfian, and has tiny values, large values, hashes\n"
        "and lists, with refreshes, deletes and TTLs. Its first third is not counted. kvnode uses\n"
        "periodic durability. Redis gets the memory for as many keys as kvnode held on average,\n"
        "and the requests at kvnode's pace, so both runs last longer if kvnode falls behind.\n"
    )
    lines = [_heading("Hit rate of a cache"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _busy_key(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    if document["settings"].get("case") != "busy-key":
        raise BenchError(f"{name}: the page shows only the results of `overload busy-key`")
    about = (
        "`python -m bench overload busy-key`: asyncio callers increment 50 members of one sorted\n"
        "set, with a timeout of 5 s, and pause for 0.1 s after an error. The errors are those of\n"
        "all rounds. Each run ends by cancelling the callers. The last column is the longest time\n"
        "that another client's increment has then taken.\n"
    )
    lines = [_heading("A busy typed key"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _redis_clients(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "Each library has {callers} callers, which write a key, read it and pause for {pause_ms} "
        "ms. A node fails\n{failures} times (`--fault {fault}`), and redis-py's timeout is "
        "{timeout_s:g} s. Sentinel's `down-after-milliseconds` is {down_after_ms:,}.\n"
        "The [guide](../README.md#comparing-redis-libraries-with-sentinel) explains the method and "
        "the columns.\n"
    ).format_map(document["settings"])
    lines = [_heading("Redis libraries while nodes fail"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _job_libraries(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "One producer schedules the jobs, which are all due when one worker starts. In\n"
        "`kvnode-kill`, the worker's node is killed halfway. `redis` is one redis-server with its\n"
        "default settings, which neither replicates nor syncs writes. Each row is one run. The\n"
        "[guide](../README.md#job-libraries) explains the method and the columns.\n"
    )
    lines = [_heading("Job libraries"), about + _about_socket_timeout(document)]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _job_backlogs(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    sizes = listed([f"{size:,}" for size in document["settings"]["sizes"]])
    about = (
        "Each library's own script takes a backlog of due jobs from three healthy nodes. The\n"
        f"backlogs have {sizes} jobs.\n"
        "A library's run ends at the first failure, or after a handover of more than 30 s.\n"
    )
    lines = [_heading("Largest backlog of a job library"), about + _about_socket_timeout(document)]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _about_socket_timeout(document: Document) -> str:
    if timeout_s := document["settings"]["socket_timeout_s"]:
        return f"huey, dramatiq and saq have a `socket_timeout` of {timeout_s:g} s.\n"
    return "`socket_timeout` has redis-py's default, which is 5 s from version 8 and none before.\n"


def _job_recovery(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "The programs are those of the [recipes](../../docs/redis/recipes.md#job-queues). The\n"
        "frozen node is the one that the producer and the worker use. They have resumed once\n"
        "three more jobs have run and a result has been read. Workers hand back their delayed\n"
        "tasks between SIGTERM and their exit. Each row is one run.\n"
    )
    lines = [_heading("Recovery of Celery and rq"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _sick_node(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    settings = document["settings"]
    about = (
        f"One client starts {settings['rate']:g} gets and puts a second. Failures count from the "
        "start of the\nsickness, and latencies from two seconds later. The ratios divide by the "
        "p99 of the same cluster with\nthat node killed, just before. A wiped or joining node "
        f"catches up with {settings['keys']:,} keys, and an absent\none with a quarter as many. "
        "etcd's sick member is its leader. A dash means that no operation succeeded in one of the "
        "runs.\n"
    )
    lines = [_heading("One sick node"), about]
    return [*lines, *_markdown_tables([report.tabulated(document["rows"])])], []


def _regions(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "Two regions have three nodes each, and a relay delays the traffic between them. One\n"
        "client has one request in flight, and values have 100 bytes. Catching up lasts from the\n"
        "end of a cut until every node has every key, and is measured once for each delay. It\n"
        "includes fixed pauses, which the last row subtracts, and `remote_exchange_keys_per_s`\n"
        "limits its rate with either delay.\n"
    )
    lines = [_heading("Regions"), about]
    return [*lines, *_markdown_tables([regions.table(document)])], []


def _data_types(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        "One Redis client sends each command and the one that it is compared with, in alternating\n"
        "rounds. The CPU time and the Python calls are those of all nodes, per command. ZADD\n"
        "gives a member a new score. A sliding window repeats ZREMRANGEBYSCORE, ZCARD and ZADD.\n"
    )
    lines = [_heading("Data types"), about]
    return [*lines, *_markdown_tables(data_types.tables(document))], []


def _removals(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        f"Each key has {document['settings']['members']:,} members, and the stream a tenth of\n"
        "that. Each removal runs once, with the scrub turned off. The Python client then writes\n"
        "to the key, reads its first page, counts it, and removes one member. Its calls have the\n"
        "default timeout of 5 s, which applies to each group of a large removal. The Redis client\n"
        "waits for five minutes. `LPOP` takes at most 10,000 items.\n"
    )
    lines = [_heading("Removing many members"), about]
    return [*lines, *_markdown_tables([removals.table(document)])], []


def _costliest_calls(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    rows = document["rows"]
    about = (
        f"These are the costliest of {len(rows):,} combinations of a call and a size. The\n"
        "[guide](../README.md#every-call) explains the cost, which is a multiple of a plain call.\n"
    )
    lines = [_heading("The costliest calls"), about]
    return [*lines, *_markdown_tables([report.tabulated(rows[:15])])], []


def _table_calls(name: str, document: Document) -> tuple[list[str], list[Plot]]:
    about = (
        f"One blocking client uses a table of over {document['settings']['records']:,} posts on\n"
        "three nodes. A post that it writes has an author and three tags, each ordered by time,\n"
        "and a page lists one of 100 authors. The calls take turns in bursts of eight.\n"
    )
    lines = [_heading("Tables and indexes"), about]
    return [*lines, *_markdown_tables([tables.table(document)])], []


def _markdown_tables(tables: Sequence[Sequence[Sequence[str]]]) -> Iterator[str]:
    """Yield the Markdown lines of tables whose first row is the header."""
    for head, *rows in tables:
        for cells in (head, ["---"] + ["---:"] * (len(head) - 1), *rows):
            yield "| " + " | ".join(cells) + " |"
        yield ""


_SECTIONS = {
    "run": _runs,
    "failover": _losses,
    "sick": _sick_node,
    "scale-out": _scaled_out,
    "saturation": _saturated,
    "bulk": _bulk_work,
    "space": _disk_space,
    "idle": _idle,
    "scale": _scaled,
    "start": _started,
    "single": _single,
    "cas": _compared_and_set,
    "resp": _redis_protocol,
    "isolation": _isolation,
    "web-calls": _web_calls,
    "rates": _rates,
    "every-call": _costliest_calls,
    "blocking": _blocking,
    "shop": _shop,
    "feed": _feed,
    "cache": _hit_rates,
    "overload": _busy_key,
    "redis-clients": _redis_clients,
    "job-libraries": _job_libraries,
    "job-backlogs": _job_backlogs,
    "job-recovery": _job_recovery,
    "regions": _regions,
    "types": _data_types,
    "removals": _removals,
    "tables": _table_calls,
}


# ---- Text ----


def _stem(name: str) -> str:
    """Return the name of a result file without .json or .json.gz."""
    return name.partition(".")[0]


def _heading(title: str) -> str:
    return f"## {title}\n"


def _source(name: str, settings: Mapping[str, Any]) -> str:
    rounds = f" Rounds: {settings['rounds']}." if settings.get("rounds") else ""
    seconds = f" Each run lasts about {settings['seconds']:g} s." if settings.get("seconds") else ""
    return f"Data: `{name}`.{rounds}{seconds}\n"


def _origin(machine: Mapping[str, Any]) -> str:
    packages = ", ".join(
        f"{package} {version}" for package, version in machine["packages"].items() if version
    )
    commit = f"commit `{machine['commit'].removesuffix('+')}`"
    if machine["commit"].endswith("+"):
        commit += " **with uncommitted changes**"
    return (
        f"Measured on {machine['when'][:10]} at {commit}, with {machine['processors']} processors "
        f"({machine['processor']}), {machine['system']}, Python {machine['python']}, {packages}. "
        f"The median fdatasync took {machine['sync_p50_ms']:.2f} ms, and the load average before "
        f"the run was {machine['load_average']:.1f}.\n"
    )


def _notes(notes: Mapping[str, Sequence[str]]) -> Iterator[str]:
    listing = {store: lines for store, lines in notes.items() if lines}
    for store, lines in listing.items():
        yield f"- {store}: {'; '.join(lines)}."
    if listing:
        yield ""


def _table(rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    is_rated = any(row["rate"] is not None for row in rows)
    heads = ["workload", "bytes", "rate" if is_rated else "in flight", "store", "ops/s"]
    heads += [f"{OURS} / store", "p50 ms", "p99 ms", "p99.9 ms", "CPU us/op", "other CPU"]
    yield "| " + " | ".join(heads) + " |"
    yield "|---|---:|---:|---|" + "---:|" * (len(heads) - 4)
    for row in rows:
        latency = row["latency_ms"]
        pace = row["rate"] if row["rate"] is not None else row["in_flight"]
        cells = [row["workload"], f"{row['value_bytes']:,}", f"{pace:,.0f}", row["system"]]
        cells += [f"{row['ops_per_s']:,.0f}", _ratio(row, rows)]
        cells += [_ms(latency[name]) for name in ("p50", "p99", "p99.9")]
        cells += [f"{sum(row['cpu_us_per_op'].values()):,.0f}", f"{row['others_cpus']:.2f}"]
        yield "| " + " | ".join(cells) + " |"
    yield ""


def _per_key(rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the throughput and CPU time per key of the workloads that handle keys in batches."""
    for row in rows:
        if keys := WORKLOADS[row["workload"]].batch:
            cpu_us = sum(row["cpu_us_per_op"].values()) / keys
            yield (
                f"- {row['workload']} on {row['system']}, {row['in_flight']:,} in flight, with "
                f"{keys} keys per operation: {row['ops_per_s'] * keys:,.0f} keys/s, and "
                f"{cpu_us:,.1f} us of CPU per key."
            )


def _ms(value: float | None) -> str:
    """Format a latency, or return a dash if no operation succeeded."""
    return "-" if value is None else f"{value:,.2f}"


def _ratio(row: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]) -> str:
    """Return the median per-round ratio of kvnode's throughput to that of this row's store."""
    if row["system"] == OURS:
        return ""
    ours = [one for one in rows if one["system"] == OURS and _kind(one) == _kind(row)]
    if not ours:
        return ""
    pairs = zip(ours[0]["ops_per_s_runs"], row["ops_per_s_runs"], strict=True)
    ratios = [mine / theirs for mine, theirs in pairs if theirs]
    return f"{statistics.median(ratios):.2f}x" if ratios else ""


def _kind(row: Mapping[str, Any]) -> tuple[Any, ...]:
    return tuple(row[name] for name in ("workload", "draw", "in_flight", "rate", "value_bytes"))


def _failures(rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for row in rows:
        if row["faults"]:
            listing = ", ".join(f"{count:,} {why}" for why, count in row["faults"].items())
            where = f"{row['workload']}, {row['value_bytes']:,} B, {row['in_flight']:,} in flight"
            yield f"- **Failed**, {row['system']}, {where}: {listing}."


# ---- Data for plots ----


def _tails(document: Document, value_bytes: int) -> dict[str, dict[str, Histogram]]:
    """Merge the latencies of all rounds into one histogram per workload, load level and store."""
    made: dict[str, dict[str, Histogram]] = {}
    for run in document["runs"]:
        job = run["job"]
        if job["value_bytes"] != value_bytes:
            continue
        pace = f"{job['in_flight']:,} in flight"
        if job["rate"] is not None:
            pace = f"{job['rate']:,.0f}/s"
        histogram = made.setdefault(f"{job['workload']}, {pace}", {}).setdefault(
            run["system"], Histogram()
        )
        for counts in run["tally"]["latency_ns"].values():
            histogram.merge(Histogram.from_json(counts))
    return made
