"""The commands of `python -m bench`, which run benchmarks and report their results."""

from __future__ import annotations

import argparse
import dataclasses
import gzip
import json
import signal
import sys
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain, tee
from pathlib import Path
from types import FrameType
from typing import Any

import uvloop

from bench import (
    blocking,
    bulk,
    cache,
    cas,
    commits,
    compare,
    data_types,
    driver,
    every_call,
    failover,
    feed,
    headlines,
    idle,
    isolation,
    overload,
    own,
    page,
    profiler,
    rates,
    regions,
    removals,
    report,
    resp,
    scale,
    scale_out,
    single,
    space,
    starting,
    tables,
    web_calls,
)
from bench.arguments import parser
from bench.driver import Result, Settings, Side
from bench.redis_clients import scenario
from bench.target import BenchError, Target, Wanted, starter
from kvclient import KVError
from kvclient.testing.files import KitError
from kvnode.bench import machine, summary, workers
from kvnode.bench.workers import Generator, WorkerDied
from kvnode.cli.cluster.node_files import ClusterError

DRIVERS = ("aetcd", "redis", "hiredis", "cassandra-driver", "kazoo")
"""The client libraries of other stores. Their versions are saved with the results."""


def main(words: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    arguments = parser(_DOES).parse_args(words)
    before = signal.signal(signal.SIGTERM, _terminated)
    try:
        status: int = arguments.do(arguments)
    except (BenchError, ClusterError, KitError, KVError, WorkerDied) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    finally:
        signal.signal(signal.SIGTERM, before)
    return status


def _terminated(_number: int, _frame: FrameType | None) -> None:
    """Exit by raising SystemExit, so that the cleanup code stops the nodes that were started."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(128 + signal.SIGTERM)


def run(arguments: argparse.Namespace) -> int:
    """Run the benchmark, print a table and optionally save JSON. Return 1 if any operation
    failed.
    """
    settings = _settings(arguments)
    where = _machine(arguments.dir)
    with ExitStack() as stack:
        sides = [_side(stack, target, arguments) for target in _targets(stack, arguments)]
        results = driver.measure(settings, sides, _print_progress)
        notes = {side.target.name: (*side.target.notes, *side.notes) for side in sides}
    print(report.table(report.medians(results), cpu=arguments.cpu))
    _keep(
        arguments.json,
        report.document(machine=where, settings=_kept(arguments), notes=notes, results=results),
    )
    return 1 if any(result.figures.tally.faults for result in results) else 0


def fail_over(arguments: argparse.Namespace) -> int:
    """Kill one node of each store under a steady load, and print the effect on clients."""
    where = _machine(arguments.dir)
    plan = failover.Plan(
        rate=arguments.rate,
        seconds=arguments.seconds,
        kill_after_s=arguments.kill_after,
        in_flight=arguments.in_flight,
        keys=arguments.keys,
        seed=arguments.seed,
    )
    results = []
    for number in range(arguments.rounds):
        for system in arguments.systems:
            with ExitStack() as stack:
                target = stack.enter_context(starter(system)(_wanted(arguments)))
                side = _side(stack, target, arguments)
                results.append(failover.lose_one(plan, side.target, side.load, number))
            print(failover.progress(results[-1]), file=sys.stderr, flush=True)
    print(failover.table(results))
    _keep(
        arguments.json,
        failover.document(machine=where, settings=_kept(arguments), results=results),
    )
    return 0


def compare_checkouts(arguments: argparse.Namespace) -> int:
    """Benchmark two checkouts alternately, and print the ratio of new to old for each metric."""
    where = _machine(arguments.dir)
    with ExitStack() as stack:
        sides = [
            stack.enter_context(compare.serving(checkout, arguments.dir))
            for checkout in (arguments.old, arguments.new)
        ]
        rows = compare.measure(
            sides,
            arguments.only,
            rounds=arguments.rounds,
            seconds=arguments.seconds,
            tell=_print_line,
        )
    print(compare.table(rows))
    made = {"machine": where, "settings": _kept(arguments), "rows": [row._asdict() for row in rows]}
    _keep(arguments.json, made)
    return 0


def compare_rates(arguments: argparse.Namespace) -> int:
    """Measure the rates of the basic calls in this checkout and a baseline alternately."""
    where = _machine(arguments.dir)
    rows = rates.measure(
        (arguments.baseline, machine.ROOT),
        arguments.only,
        rounds=arguments.rounds,
        seconds=arguments.seconds,
        parent=arguments.dir,
        report=_print_line,
    )
    baseline = compare.commit_of(arguments.baseline)
    made = rates.document(machine=where, settings=_kept(arguments), baseline=baseline, rows=rows)
    print(report.aligned(rates.table(made)))
    _keep(arguments.json, made)
    return 0


def blocking_processes(arguments: argparse.Namespace) -> int:
    """Print the rates of processes with blocking clients, beside etcd and other checkouts."""
    where = _machine(arguments.dir)
    runs = blocking.measure(
        blocking.Plan(*(getattr(arguments, name) for name in blocking.Plan._fields)),
        baselines=arguments.baseline,
        with_etcd=not arguments.no_etcd,
        parent=arguments.dir,
        report=_print_line,
    )
    made = blocking.document(machine=where, settings=_kept(arguments), runs=runs)
    print(report.aligned(blocking.table(made)))
    _keep(arguments.json, made)
    return 0


def compare_sizes(arguments: argparse.Namespace) -> int:
    """Measure how reads slow down with more keys, and right after a restart."""
    where = _machine(arguments.dir)
    plan = scale.Plan(
        keys=arguments.keys,
        workload=arguments.workload,
        value_bytes=arguments.value_bytes,
        seconds=arguments.seconds,
        rounds=arguments.rounds,
        starts=arguments.starts,
        seed=arguments.seed,
        parent=arguments.dir,
    )
    measured = scale.measure(plan, _print_line)
    made = scale.document(machine=where, settings=_kept(arguments), measured=measured)
    print("\n\n".join(map(report.aligned, scale.tables(made))))
    _keep(arguments.json, made)
    return 1 if any(run["faults"] for run in (*measured["reads"], *measured["starts"])) else 0


def start(arguments: argparse.Namespace) -> int:
    """Start several new clusters in turn, and print their startup time and idle memory."""
    where = _machine(arguments.dir)
    results = []
    for number in range(arguments.rounds):
        results.append(starting.once(arguments.nodes, arguments.dir))
        print(f"round {number + 1}  {starting.line(results[-1])}", file=sys.stderr, flush=True)
    made = starting.document(machine=where, settings=_kept(arguments), results=results)
    print(report.aligned(starting.table(made)))
    _keep(arguments.json, made)
    return 0


def idle_cost(arguments: argparse.Namespace) -> int:
    """Print the startup time and idle cost of clusters, and the effect of losing nodes."""
    where = _machine(arguments.dir)
    results = [
        idle.once(size, idle_s=arguments.idle, losses=arguments.losses, parent=arguments.dir)
        for size in arguments.sizes
    ]
    made = idle.document(machine=where, settings=_kept(arguments), results=results)
    print(report.aligned(idle.table(made)))
    _keep(arguments.json, made)
    return 0


def single_operations(arguments: argparse.Namespace) -> int:
    """Print the latency and the Python calls of each kind of unpipelined operation."""
    where = _machine(arguments.dir)
    rows = single.measure(keys=arguments.keys, rounds=arguments.rounds, parent=arguments.dir)
    made = single.document(machine=where, settings=_kept(arguments), rows=rows)
    print(report.aligned(single.table(made)))
    _keep(arguments.json, made)
    return 0


def compare_and_set(arguments: argparse.Namespace) -> int:
    """Print the rate and the latency of compare-and-set updates of one key, for each store."""
    where = _machine(arguments.dir)
    wanted = Wanted(parent=arguments.dir)
    with ExitStack() as stack:
        targets = [stack.enter_context(starter(name)(wanted)) for name in arguments.systems]
        runs = uvloop.run(
            cas.measure(
                targets,
                callers=arguments.callers,
                seconds=arguments.seconds,
                warm_s=arguments.warm,
                rounds=arguments.rounds,
                report=_print_line,
            )
        )
    notes = {target.name: target.notes for target in targets}
    made = cas.document(machine=where, settings=_kept(arguments), notes=notes, runs=runs)
    print(report.aligned(cas.table(made)))
    _keep(arguments.json, made)
    return 0


def isolation_cost(arguments: argparse.Namespace) -> int:
    """Print the rates of redis-benchmark with and without isolation."""
    where = _machine(arguments.dir)
    measured = isolation.measure(
        arguments.baseline, arguments.only, seconds=arguments.seconds, rounds=arguments.rounds,
        parent=arguments.dir,
    )  # fmt: skip
    made = isolation.document(machine=where, settings=_kept(arguments), measured=measured)
    print(report.aligned(isolation.table(made)))
    _keep(arguments.json, made)
    return 0


def web_request_calls(arguments: argparse.Namespace) -> int:
    """Print the latency and the nodes' CPU time of the calls of a web request."""
    where = _machine(arguments.dir)
    plan = web_calls.Plan(
        calls=arguments.calls, callers=arguments.callers, keys=arguments.keys,
        seconds=arguments.seconds, rounds=arguments.rounds, parent=arguments.dir,
    )  # fmt: skip
    measured = web_calls.measure(plan, arguments.baseline, _print_line)
    settings = _kept(arguments) | {"baseline": measured["baseline"]}
    made = web_calls.document(machine=where, settings=settings, measured=measured)
    print("\n\n".join(map(report.aligned, web_calls.tables(made))))
    _keep(arguments.json, made)
    return 0


def commit_cost(arguments: argparse.Namespace) -> int:
    """Print the latency of calls that store several writes, or the number that kills tear."""
    if arguments.kills:
        checkouts = filter(None, [machine.ROOT, arguments.baseline])
        count = partial(
            commits.tears, nodes=arguments.nodes, kills=arguments.kills, parent=arguments.dir,
            report=_print_line,
        )  # fmt: skip
        return _show_rows("tears", arguments, chain.from_iterable(map(count, checkouts)))
    if arguments.nodes != 3:
        raise BenchError("latencies are measured on three nodes; --nodes needs --kills")
    rows = commits.latencies(
        arguments.only, arguments.baseline, seconds=arguments.seconds, rounds=arguments.rounds,
        parent=arguments.dir, report=_print_line,
    )  # fmt: skip
    return _show_rows("commits", arguments, rows)


def shop_requests(arguments: argparse.Namespace) -> int:
    """Print how a shop's requests fare. Return 1 if kvnode lost or doubled an operation."""
    from bench import shop  # noqa: PLC0415 (redis-py is optional)

    plan = shop.Plan(
        callers=arguments.callers, processes=arguments.processes, seconds=arguments.seconds,
        timeout_s=arguments.timeout_s, down_after_ms=arguments.down_after_ms,
    )  # fmt: skip
    shown, rows = tee(shop.measure(plan, arguments.stores, arguments.faults, _print_line))
    _show_rows("shop", arguments, shown)
    ours = [row for row in rows if row["store"] == "kvnode"]
    return int(any(report.count_in(row[name]) for row in ours for name in ("lost", "doubled")))


def change_feed(arguments: argparse.Namespace) -> int:
    """Print the cost, the throughput and the delay of the change feed."""
    rows = feed.measure(
        arguments.systems, baseline=arguments.baseline, in_flight=arguments.in_flight,
        keys=arguments.keys, seconds=arguments.seconds, rounds=arguments.rounds,
        parent=arguments.dir,
    )  # fmt: skip
    return _show_rows("feed", arguments, rows)


def hit_rates(arguments: argparse.Namespace) -> int:
    """Print the hit rates of an evicting keyspace and of Redis on the same trace."""
    rows = cache.measure(
        keys=arguments.keys, resident=arguments.resident, requests=arguments.requests,
        seconds=arguments.seconds, parent=arguments.dir,
    )  # fmt: skip
    return _show_rows("cache", arguments, rows)


def under_overload(arguments: argparse.Namespace) -> int:
    """Print the outcomes of calls on throttled nodes or on a busy key, by number of callers."""
    if arguments.case == "busy-key":
        busy = overload.busy_key(
            arguments.callers, clients=arguments.clients, seconds=arguments.seconds,
            rounds=arguments.rounds, parent=arguments.dir,
        )  # fmt: skip
        return _show_rows("overload", arguments, busy)
    rows = overload.measure(
        arguments.run_ms, arguments.writers, clients=arguments.clients, seconds=arguments.seconds,
        parent=arguments.dir,
    )  # fmt: skip
    return _show_rows("overload", arguments, rows)


def against_small_clusters(arguments: argparse.Namespace) -> int:
    """Print the throughput of large clusters, relative to as many nodes in clusters of three."""
    rows = scale_out.measure(_scale_out_plan(arguments), arguments.sizes)
    return _show_rows("scale-out", arguments, rows)


def at_saturation(arguments: argparse.Namespace) -> int:
    """Print the nodes' CPU time per call in large clusters and in clusters of three."""
    rows = scale_out.measure_cpu(_scale_out_plan(arguments), arguments.sizes)
    return _show_rows("saturation", arguments, rows)


def _scale_out_plan(arguments: argparse.Namespace) -> scale_out.Plan:
    return scale_out.Plan(
        in_flight=arguments.in_flight, seconds=arguments.seconds, rounds=arguments.rounds,
        parent=arguments.dir,
    )  # fmt: skip


def with_sick_node(arguments: argparse.Namespace) -> int:
    """Print the failures and latencies with one sick node, relative to a dead one."""
    from bench import sick  # noqa: PLC0415 (it needs pytest, which the other benchmarks do not)

    plan = sick.Plan(
        rate=arguments.rate, seconds=arguments.seconds, keys=arguments.keys, nodes=arguments.nodes,
        rounds=arguments.rounds, parent=arguments.dir,
    )  # fmt: skip
    return _show_rows("sick", arguments, sick.measure(plan, arguments.systems, arguments.only))


def redis_libraries(arguments: argparse.Namespace) -> int:
    """Print what Redis libraries see while nodes fail. Return 1 if kvnode lost or hid a write."""
    from bench.redis_clients import comparison  # noqa: PLC0415 (redis-py is optional)

    plan = scenario.Plan(
        failures=arguments.failures, fault=scenario.FAULTS[arguments.fault],
        down_s=arguments.down_s, callers=arguments.callers, pause_ms=arguments.pause_ms,
        timeout_s=arguments.timeout_s,
    )  # fmt: skip
    measured = comparison.measure(
        plan, arguments.stores, arguments.clients, is_secured=arguments.tls,
        down_after_ms=arguments.down_after_ms, libraries=arguments.libraries, report=_print_line,
    )  # fmt: skip
    shown, rows = tee(measured)
    _show_rows("redis-clients", arguments, shown)
    return int(any(row["lost"] or row["stale"] for row in rows if row["store"] == "kvnode"))


def job_libraries(arguments: argparse.Namespace) -> int:
    """Print how each job library runs a backlog. Return 1 if a healthy store lost a job."""
    from bench.job_libraries import comparison  # noqa: PLC0415 (redis-py is optional)

    plan = comparison.Plan(
        jobs=arguments.jobs, quiet_s=arguments.quiet_s, socket_timeout_s=arguments.socket_timeout_s
    )
    shown, rows = tee(
        comparison.measure(plan, arguments.libraries, arguments.settings, _print_line)
    )
    _show_rows("job-libraries", arguments, shown)
    return int(any(row["lost"] for row in rows if row["setting"] != "kvnode-kill"))


def job_backlogs(arguments: argparse.Namespace) -> int:
    """Print the largest backlog that each job library's script hands over."""
    from bench.job_libraries import comparison  # noqa: PLC0415 (redis-py is optional)

    rows = comparison.largest_backlogs(
        arguments.libraries, arguments.sizes, arguments.socket_timeout_s, _print_line
    )
    return _show_rows("job-backlogs", arguments, rows)


def job_recovery(arguments: argparse.Namespace) -> int:
    """Print how soon Celery and rq resume after a freeze, and how long Celery takes to stop."""
    from bench.job_libraries import recovery  # noqa: PLC0415 (it needs the test environment)

    return _show_rows("job-recovery", arguments, recovery.measure(arguments.tasks))


def _show_rows(kind: str, arguments: argparse.Namespace, measured: Iterable[dict[str, Any]]) -> int:
    """Describe the machine while it is still idle, and then print each row as it is measured."""
    head = {"format": report.FORMAT, "kind": kind, "machine": _machine(arguments.dir)}
    rows = []
    for row in measured:
        _print_line(", ".join(f"{name} {value}" for name, value in row.items()))
        rows.append(row)
    print(report.aligned(report.tabulated(rows)))
    _keep(arguments.json, {**head, "settings": _kept(arguments), "rows": rows})
    return 0


def bulk_work(arguments: argparse.Namespace) -> int:
    """Print how long counts, backups, joins and refills take, and their effect on gets."""
    plan = bulk.Plan(
        keys=arguments.keys, value_bytes=arguments.value_bytes, siblings=arguments.siblings,
        rate=arguments.rate, rounds=arguments.rounds, baseline=arguments.baseline,
        parent=arguments.dir, cache=arguments.cache,
    )  # fmt: skip
    return _show_rows("bulk", arguments, bulk.measure(plan, arguments.cases))


def disk_space(arguments: argparse.Namespace) -> int:
    """Print how disk space returns after removals, what overwrites write, or how queues age."""
    if arguments.only == "removals":
        rows = space.removals(arguments.megabytes, arguments.dir)
    elif arguments.only == "damage":
        rows = space.damage(arguments.megabytes, arguments.dir)
    elif arguments.only == "overwrites":
        rows = space.overwrites(arguments.megabytes, arguments.dir, arguments.kvnode)
    else:
        rows = space.queue(arguments.only, arguments.jobs, arguments.nodes, arguments.dir)
    return _show_rows("space", arguments, rows)


def between_regions(arguments: argparse.Namespace) -> int:
    """Print the latencies and the catch-up time of two regions, without and with a delay."""
    where = _machine(arguments.dir)
    rows = regions.measure(
        seconds=arguments.seconds,
        rounds=arguments.rounds,
        writes=arguments.keys,
        parent=arguments.dir,
        report=_print_line,
    )
    made = regions.document(machine=where, settings=_kept(arguments), rows=rows)
    print(report.aligned(regions.table(made)))
    _keep(arguments.json, made)
    return 0


def redis_protocol(arguments: argparse.Namespace) -> int:
    """Print the rates of redis-benchmark on kvnode, beside those of kvclient and of Redis."""
    where = _machine(arguments.dir)
    rows = resp.measure(
        seconds=arguments.seconds,
        rounds=arguments.rounds,
        parent=arguments.dir,
        report=_print_line,
    )
    made = resp.document(machine=where, settings=_kept(arguments), rows=rows)
    print(report.aligned(resp.table(made)))
    _keep(arguments.json, made)
    return 0


def typed_keys(arguments: argparse.Namespace) -> int:
    """Print the costs of the data types, each beside the cost that it should stay close to."""
    where = _machine(arguments.dir)
    plan = data_types.Plan(
        parts=arguments.only,
        members=arguments.members,
        commands=arguments.commands,
        rounds=arguments.rounds,
        parent=arguments.dir,
        report=_print_line,
    )
    measured = data_types.measure(plan)
    made = data_types.document(machine=where, settings=_kept(arguments), measured=measured)
    print("\n\n".join(map(report.aligned, data_types.tables(made))))
    _keep(arguments.json, made)
    return 0


def rank_calls(arguments: argparse.Namespace) -> int:
    """Print the time of each data call through each interface, with the highest cost first."""
    where = _machine(arguments.dir)
    rows = every_call.measure(
        members=arguments.members,
        only=arguments.only,
        rounds=arguments.rounds,
        parent=arguments.dir,
        report=_print_line,
    )
    print(report.aligned(report.tabulated(rows)))
    head = {"format": report.FORMAT, "kind": "every-call", "machine": where}
    _keep(arguments.json, head | {"settings": _kept(arguments), "rows": rows})
    return 0


def mass_removals(arguments: argparse.Namespace) -> int:
    """Print the time of each way to remove many members, and of the next calls on the key."""
    where, names = _machine(arguments.dir), [x for x in removals.WAYS if arguments.only in x]
    rows = removals.measure(names, arguments.members, arguments.dir, _print_line)
    made = removals.document(machine=where, settings=_kept(arguments), rows=rows)
    print(report.aligned(removals.table(made)))
    _keep(arguments.json, made)
    return 0


def table_calls(arguments: argparse.Namespace) -> int:
    """Print the latency of a table's writes and pages, against that of plain calls."""
    where = _machine(arguments.dir)
    ms = tables.measure(arguments.records, arguments.rounds, arguments.dir)
    made = tables.document(machine=where, settings=_kept(arguments), ms=ms)
    print(report.aligned(tables.table(made)))
    _keep(arguments.json, made)
    return 0


def draw(arguments: argparse.Namespace) -> int:
    """Generate the results page from saved result files."""
    kept = [(path.name, _read(path)) for path in arguments.files]
    for path in page.write(kept, arguments.to, form=arguments.form, only=arguments.plots):
        print(path)
    text = (arguments.to / page.PAGE).read_text()
    if readme := arguments.readme:
        readme.write_text(headlines.updated_readme(readme.read_text(), text))
    if recipes := arguments.recipes:
        recipes.write_text(headlines.updated_recipes(recipes.read_text(), text))
    return 0


def top(arguments: argparse.Namespace) -> int:
    """Print the most expensive functions in raw py-spy profiles."""
    for path in arguments.files:
        with path.open() as stacks:
            print(f"{path}\n{report.top_table(profiler.top(stacks), arguments.limit)}")
    return 0


_DOES = {
    "run": run,
    "compare": compare_checkouts,
    "rates": compare_rates,
    "every-call": rank_calls,
    "blocking": blocking_processes,
    "failover": fail_over,
    "scale": compare_sizes,
    "start": start,
    "idle": idle_cost,
    "bulk": bulk_work,
    "space": disk_space,
    "single": single_operations,
    "cas": compare_and_set,
    "isolation": isolation_cost,
    "web-calls": web_request_calls,
    "commits": commit_cost,
    "shop": shop_requests,
    "feed": change_feed,
    "cache": hit_rates,
    "overload": under_overload,
    "scale-out": against_small_clusters,
    "saturation": at_saturation,
    "sick": with_sick_node,
    "regions": between_regions,
    "resp": redis_protocol,
    "redis-clients": redis_libraries,
    "job-libraries": job_libraries,
    "job-backlogs": job_backlogs,
    "job-recovery": job_recovery,
    "types": typed_keys,
    "removals": mass_removals,
    "tables": table_calls,
    "page": draw,
    "top": top,
}


# ---- Helpers ----


def _print_line(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _print_progress(result: Result) -> None:
    _print_line(report.progress(result))


def _targets(stack: ExitStack, arguments: argparse.Namespace) -> list[Target]:
    if arguments.seeds is not None:
        return [Target(name="kvnode", where=arguments.seeds, pids={})]
    wanted = _wanted(arguments)
    return [stack.enter_context(starter(name)(wanted)) for name in arguments.systems]


def _wanted(arguments: argparse.Namespace) -> Wanted:
    return Wanted(
        parent=arguments.dir,
        nodes=getattr(arguments, "nodes", 3),
        is_synced=arguments.durability == "synced",
    )


def _side(stack: ExitStack, target: Target, arguments: argparse.Namespace) -> Side:
    if getattr(arguments, "generator", "ours") == "own" and not target.name.startswith("kvnode"):
        load = own.load_of(target)
        return Side(target=dataclasses.replace(target, notes=load.notes), load=load)
    options = dict(target.options)
    silence_ms = getattr(arguments, "silence_ms", None)
    if silence_ms is not None and target.name.startswith("kvnode"):
        options["silence_ms"] = silence_ms
    generator = Generator(
        where=target.where,
        adapter=target.adapter,
        options=options,
        processes=getattr(arguments, "processes", 1),
        loop=getattr(arguments, "loop", "uvloop"),
    )
    return Side(target=target, load=stack.enter_context(workers.working(generator)))


def _machine(folder: Path | None) -> dict[str, Any]:
    probed = folder or Path(tempfile.gettempdir())
    return machine.describe(*DRIVERS) | {"sync_p50_ms": driver.sync_p50_ms(probed)}


def _kept(arguments: argparse.Namespace) -> dict[str, Any]:
    return {name: value for name, value in vars(arguments).items() if name != "do"}


def _keep(path: Path | None, document: dict[str, Any]) -> None:
    if path is not None:
        told = summary.text(document).encode()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(gzip.compress(told, mtime=0) if path.suffix == ".gz" else told)


def _read(path: Path) -> dict[str, Any]:
    told = path.read_bytes()
    document: dict[str, Any] = json.loads(gzip.decompress(told) if path.suffix == ".gz" else told)
    return document


def _settings(arguments: argparse.Namespace) -> Settings:
    return Settings(
        workloads=arguments.workload,
        draw=arguments.draw,
        in_flight=arguments.in_flight,
        value_bytes=arguments.value_bytes,
        keys=arguments.keys,
        seconds=arguments.seconds,
        warm_s=arguments.warm,
        rounds=arguments.rounds,
        seed=arguments.seed,
        rate=arguments.rate,
        profile=arguments.profile,
        profile_format=arguments.profile_format,
    )


if __name__ == "__main__":
    sys.exit(main())
