"""`kvnode up` and `down`: start and stop all nodes of a local cluster.

Invariants:
- An existing cluster keeps its configuration. An option that contradicts it is an error.
- Nodes that are already running are left alone.
- Ctrl-C stops all nodes gracefully, and a second Ctrl-C kills them.
- If `up` fails unexpectedly, it stops the nodes that it started.
"""

from __future__ import annotations

import functools
import os
import shlex
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster import process
from kvnode.cli.cluster.local import CONFIG_FILE, LocalCluster
from kvnode.cli.cluster.node_files import ClusterError, refuse_taken_ports
from kvnode.cli.cluster.starting import wait_started, warn_of_ignored_settings
from kvnode.cli.errors import FAILED, INTERRUPTED, CommandError, UsageError
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import ClusterConfig
from kvnode.storage.durable import PRIVATE_FOLDER, make_folder
from kvproto.text.formatting import listed
from kvproto.text.paths import user_path
from kvproto.text.url import VARIABLE, format_url
from kvproto.transport.tls import AUTHORITY_KEY

_WATCH_S = 0.1
_ORIGINAL_FILE = f"{CONFIG_FILE}.original"
"""A copy of the file that a cluster was created from. Topology changes do not update it."""
_MEMORY_BYTES = 1 << 30


def up(arguments: Arguments) -> int:
    """Start a cluster, or the missing nodes of one, and stay until Ctrl-C unless detached."""
    interrupts.run_in_foreground()
    with interrupts.deferred():
        cluster = _open_or_create(arguments)
        if arguments.delay_ms is not None:
            with cluster.lock():
                cluster.links().delay(arguments.delay_ms)
        interrupts.set_outcome(functools.partial(_running_nodes, cluster))
    missing = set(cluster.nodes) - set(cluster.running())
    try:
        failed = _bring_up(cluster)
        if not cluster.running():
            return FAILED
        warn_of_ignored_settings(cluster)
        # Read the pids before printing them, so that a node killed right afterwards is reported.
        known = cluster.pids()
        _show_nodes(cluster, known)
        print(f"\nFor clients and commands: export {VARIABLE}={shlex.quote(_url(cluster))}")
        print("\n" + _what_next(cluster, arguments, list(failed)), flush=True)
        return (FAILED if failed else 0) if arguments.detach else _watch(cluster, known)
    except KeyboardInterrupt:
        if not _stop(cluster, missing if arguments.detach else None) or cluster.living():
            interrupts.report()
        return 0 if interrupts.is_termination() else INTERRUPTED
    except Exception as error:
        # Stop the nodes that were just started, unless they are detached and the error is only a
        # closed output (OSError).
        if not (arguments.detach and isinstance(error, OSError)):
            _stop(cluster, missing)
        raise
    finally:
        # The lock keeps a concurrent `up` from losing its relay. The directory may be gone.
        if cluster.has_relay:
            with suppress(FileNotFoundError), cluster.lock():
                cluster.stop_idle_relay()


def _running_nodes(cluster: LocalCluster) -> str:
    """Describe which nodes are running at this moment."""
    if not (living := list(cluster.living())):
        return "no node is running"
    return f"{_are(living)} running; `{command_line('down', cluster.directory)}` stops all nodes"


def down(arguments: Arguments) -> int:
    """Stop all nodes."""
    cluster = LocalCluster.open(arguments.data)
    interrupts.set_outcome(functools.partial(_running_nodes, cluster))
    with cluster.lock():
        running = cluster.living()
        killed = cluster.stop()
    print(f"stopped {terminal.count(len(running), 'node')}" if running else "no node was running")
    if killed:
        print(f"{terminal.count(killed, 'node')} did not stop in time and had to be killed")
    return 0


# ---- opening or creating the cluster ----


def _open_or_create(arguments: Arguments) -> LocalCluster:
    if arguments.nodes is not None and arguments.config is not None:
        raise UsageError("--nodes and --config cannot be combined")
    if arguments.regions and (arguments.nodes or arguments.config):
        raise UsageError("--regions cannot be combined with --nodes or --config")
    if not (arguments.data / CONFIG_FILE).is_file():
        return _create_cluster(arguments)
    cluster = LocalCluster.open(arguments.data)
    _refuse_contradictions(cluster, arguments)
    if arguments.delay_ms is not None:
        _require_regions(cluster.settings)
    return cluster


def _create_cluster(arguments: Arguments) -> LocalCluster:
    """Create a cluster from the options, from ./cluster.toml, or with the default settings."""
    here, port, text = Path(CONFIG_FILE), arguments.base_port, None
    file = arguments.config or (here if arguments.nodes is None and here.is_file() else None)
    if arguments.regions:
        settings = _in_regions(arguments.regions, port or config.DEFAULT_PORT)
    elif file is None:
        count = arguments.nodes or config.DEFAULT_NODES
        settings = config.default_config(count, port or config.DEFAULT_PORT)
    else:
        settings = _loaded(file, port)
        text = file.read_text() if port is None else None
        for warning in settings.warnings:
            print(f"kvnode: {file}: {warning}", file=sys.stderr)
    if arguments.delay_ms is not None:
        _require_regions(settings)
    if arguments.memory and not settings.limits.memory_store_bytes:
        settings, text = _in_memory(settings), None
    try:
        # Check the ports before creating the cluster directory, whose cluster.toml would make them
        # permanent.
        refuse_taken_ports(arguments.data, settings)
    except ClusterError as error:
        raise CommandError(f"{error}; choose other ports with --base-port PORT") from error
    if file is not None and settings.certs is not None:
        _link_certificates(file.parent, settings.certs, arguments.data)
    cluster = LocalCluster.create(arguments.data, settings, text=text)
    if file is not None and not arguments.regions:
        (cluster.directory / _ORIGINAL_FILE).write_bytes(file.read_bytes())
    if arguments.regions:
        with cluster.lock():
            cluster.links().delay(0)
    return cluster


def _in_regions(regions: Mapping[str, int], base_port: int) -> ClusterConfig:
    """Return a cluster with this many nodes in each region, and a `local` default keyspace."""
    from kvclient.testing.files import with_regions  # noqa: PLC0415 (slow import)

    places = [name for name, count in regions.items() for _ in range(count)]
    plain = config.default_config(len(places), base_port)
    nodes = tuple(replace(node, region=at) for node, at in zip(plain.nodes, places, strict=True))
    text = config.render(replace(plain, nodes=nodes, keyspaces=()))
    return config.parse(with_regions(text, regions), "--regions")


def _require_regions(settings: ClusterConfig) -> None:
    if len(settings.regions) <= 1:
        raise UsageError("--delay-ms needs a cluster with several regions: see --regions")


def _link_certificates(home: Path, certs: str, data: Path) -> None:
    """Make the certificates of a cluster.toml in `home` available to its copy in `data`.

    They are linked and not copied, so that a renewal in either directory reaches the nodes.
    """
    if (folder := user_path(certs, home)) != home / certs:
        certs = str(folder)  # It is in a home directory, where the copy finds it too.
    if not folder.is_dir():
        raise CommandError(
            f"{home / CONFIG_FILE} enables TLS, but {home / certs} does not exist: "
            "run `kvnode certs` to create the certificates"
        )
    for name in (certs, AUTHORITY_KEY):
        original, link = (home / name).resolve(), Path(os.path.normpath(data.resolve() / name))
        if not original.exists() or link.resolve() == original:
            continue
        if link.exists() or not link.is_relative_to(data.resolve()):
            raise CommandError(
                f"cannot make {home / name} available as {link}: in cluster.toml, set `certs` to "
                "an absolute path or to a directory next to that file, and use a new --data"
            )
        make_folder(link.parent, mode=PRIVATE_FOLDER)
        link.unlink(missing_ok=True)  # An earlier attempt may have left a dangling link.
        link.symlink_to(os.path.relpath(original, link.parent))


def _moved(settings: ClusterConfig, base_port: int) -> ClusterConfig:
    """Return the same cluster with its nodes at consecutive ports of this machine."""
    nodes = tuple(
        replace(node, address=f"127.0.0.1:{base_port + i}") for i, node in enumerate(settings.nodes)
    )
    return replace(settings, nodes=nodes)


def _in_memory(settings: ClusterConfig) -> ClusterConfig:
    """Return the same cluster with its data in memory."""
    size = settings.limits.memory_store_bytes or _MEMORY_BYTES
    return replace(settings, limits=replace(settings.limits, memory_store_bytes=size))


def _refuse_contradictions(cluster: LocalCluster, arguments: Arguments) -> None:
    have, where = len(cluster.nodes), arguments.data
    if arguments.nodes not in {None, have}:
        raise CommandError(
            f"{where} holds a cluster of {terminal.count(have, 'node')}, not "
            f"{arguments.nodes}: omit --nodes, or choose another directory with --data"
        )
    if arguments.regions:
        regions = Counter(node.region for node in cluster.settings.nodes)
        if regions != arguments.regions:
            listed = ",".join(f"{name}={count}" for name, count in regions.items())
            raise CommandError(
                f"{where} holds a cluster with the regions {listed}: omit --regions, or choose "
                "another directory with --data"
            )
    first = next(iter(cluster.nodes.values())).port
    if arguments.base_port not in {None, first}:
        raise CommandError(
            f"{where} holds a cluster whose first port is {first}, not {arguments.base_port}: "
            "omit --base-port, or choose another directory with --data"
        )
    if arguments.memory and not cluster.settings.limits.memory_store_bytes:
        raise CommandError(
            f"{where} holds a cluster with durable data: omit --memory, or choose another "
            "directory with --data"
        )
    if arguments.config is not None:
        wanted = _loaded(arguments.config, arguments.base_port)
        wanted = _in_memory(wanted) if arguments.memory else wanted
        if wanted != cluster.settings and not _is_unedited(arguments.config, cluster):
            raise CommandError(
                f"{where} holds a cluster whose settings differ from {arguments.config}: omit "
                "--config, or choose another directory with --data"
            )
    elif Path(CONFIG_FILE).is_file() and not _is_like(Path(CONFIG_FILE), cluster):
        notice = f"./{CONFIG_FILE} is ignored: the settings of this cluster are in"
        print(f"kvnode: {notice} {where / CONFIG_FILE}", file=sys.stderr)


def _loaded(file: Path, base_port: int | None) -> ClusterConfig:
    settings = config.load(file)
    return settings if base_port is None else _moved(settings, base_port)


def _is_unedited(file: Path, cluster: LocalCluster) -> bool:
    """Return whether `file` has the settings of the file that the cluster was created from."""
    with suppress(config.ConfigError):
        return config.load(file) == config.load(cluster.directory / _ORIGINAL_FILE)
    return False


def _is_like(file: Path, cluster: LocalCluster) -> bool:
    """Return whether a cluster has or began with the settings in `file`, apart from the ports."""
    first = next(iter(cluster.nodes.values())).port
    with suppress(config.ConfigError):
        filed = (_loaded(file, None), _loaded(file, first))
        return cluster.settings in (*filed, *map(_in_memory, filed)) or _is_unedited(file, cluster)
    return False


# ---- starting and watching -------------------------------------------------------------------


def _bring_up(cluster: LocalCluster) -> dict[str, str]:
    began = time.monotonic()
    already = cluster.running()
    started = cluster.start(cluster.nodes)
    if already and started:
        print(f"{_are(already)} already running; starting only {', '.join(started)}", flush=True)
    elif already:
        print(f"all {len(already)} nodes were already running")
    if woken := cluster.wake(already):
        print(f"resumed suspended nodes: {', '.join(woken)}", flush=True)
    with _progress(cluster, started) as show_state:
        outcome = wait_started(
            cluster,
            cluster.nodes,
            lambda name, state: show_state(name, state, time.monotonic() - began),
        )
    if not outcome.failed and started:
        took = terminal.seconds(time.monotonic() - began)
        state = "serving" if outcome.rejoining.keys() & started else "ready"
        print(f"{terminal.count(len(started), 'node')} {state} in {took}")
    sys.stdout.flush()
    outcome.warn()
    return outcome.failed


def _are(names: Sequence[str]) -> str:
    return f"{listed(names)} {'is' if len(names) == 1 else 'are'}"


ShowState = Callable[[str, str, float], None]


@contextmanager
def _progress(cluster: LocalCluster, names: Sequence[str]) -> Iterator[ShowState]:
    """Show each node's start-up: as a live display on a terminal, or one line per node."""
    if terminal.is_terminal() and names:
        with _live(cluster, names) as show_state:
            yield show_state
    else:
        yield functools.partial(_print_state, cluster, names)


def _print_state(
    cluster: LocalCluster, names: Sequence[str], name: str, state: str, after_s: float
) -> None:
    if name in names and state != "down":
        print(f"{name}\t{cluster.nodes[name].address}\t{state} after {terminal.seconds(after_s)}")
        sys.stdout.flush()


@contextmanager
def _live(cluster: LocalCluster, names: Sequence[str]) -> Iterator[ShowState]:
    from rich.live import Live  # noqa: PLC0415 (slow import, done while the nodes start)
    from rich.spinner import Spinner  # noqa: PLC0415
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    grid = Table.grid(padding=(0, 2))
    spinners = {name: Spinner("dots", Text("starting", "yellow")) for name in names}
    for name, spinner in spinners.items():
        grid.add_row(Text(name, "bold"), cluster.nodes[name].address, spinner)

    def show_state(name: str, state: str, after_s: float) -> None:
        if name not in spinners:
            return
        mark, style = ("✓", "green") if state != "down" else ("✗", "red")
        spinners[name].frames = [mark]
        word = f"{state} after {terminal.seconds(after_s)}" if state != "down" else state
        spinners[name].update(text=Text(word, style), style=style)

    with Live(grid, console=terminal.console(), refresh_per_second=20):
        yield show_state


def _show_nodes(cluster: LocalCluster, pids: dict[str, int | None]) -> None:
    rows = [
        [node.id, node.address, node.metrics,
         str(pids[node.id] or "-"), _from_here(node.folder)]
        for node in cluster.nodes.values()
    ]  # fmt: skip
    print()
    columns = ("node", "address", "metrics", "pid", "data and log")
    terminal.table(columns, rows, right="pid", spare="metrics,pid")
    if len(cluster.settings.regions) > 1:
        _show_regions(cluster.settings)
    if cluster.settings.limits.memory_store_bytes:
        print("\nThe data is only in memory, and is lost when the cluster stops.")


def _show_regions(settings: ClusterConfig) -> None:
    print()
    for region in settings.regions:
        nodes = ", ".join(node.id for node in settings.nodes if node.region == region.name)
        print(f"Region {region.name} has {terminal.count(region.replicas, 'replica')} on {nodes}.")
    usual = settings.keyspaces[0]
    print(
        f'Keyspace {usual.name} has consistency = "{usual.consistency.value}" and '
        f'resolve = "{usual.resolve.value}".'
    )


def _url(cluster: LocalCluster) -> str:
    """Return a URL that works in any directory, with up to three seeds of the first region."""
    nodes = cluster.settings.nodes
    near = [node.address for node in nodes if node.region == nodes[0].region]
    certs = None if cluster.certs is None else str(cluster.certs.absolute())
    return format_url(near[:3], tls=certs)


def _from_here(path: Path) -> str:
    here = Path.cwd()
    return str(path.relative_to(here) if path.is_relative_to(here) else path)


def _what_next(cluster: LocalCluster, arguments: Arguments, failed: Sequence[str]) -> str:
    if failed:
        tips = [
            (_runnable_command("status", arguments), "show the nodes"),
            (
                _runnable_command("up --detach", arguments),
                "try again after fixing the errors above",
            ),
        ]
    else:
        tips = _first_steps(cluster, arguments)
    stop = _runnable_command("down", arguments) if arguments.detach else "Ctrl-C"
    tips.append((stop, "stop all nodes"))
    width = max(len(tip) for tip, _ in tips)
    return "Next:\n" + "\n".join(f"  {tip:<{width}}   {why}" for tip, why in tips)


def _first_steps(cluster: LocalCluster, arguments: Arguments) -> list[tuple[str, str]]:
    first, last = next(iter(cluster.nodes.values())), next(reversed(cluster.nodes))
    death = (_runnable_command(f"kill {last}", arguments), "then read it again")
    faults = [death] if _tolerates_one_failure(cluster) else []
    if len(regions := cluster.settings.regions) > 1:
        cut = _runnable_command(f"region cut {regions[-1].name}", arguments)
        faults = [(cut, "cut a region off")] if cluster.has_relay else []
    tls = "" if cluster.certs is None else f', tls="{_from_here(cluster.certs)}"'
    scheme = "redis" if cluster.certs is None else "rediss"
    return [
        (_runnable_command("put hello world", arguments), "store a value"),
        (_runnable_command("get hello", arguments), "read it back"),
        *faults,
        (_runnable_command("status", arguments), "show the nodes"),
        (first.metrics.removesuffix("metrics"), "open the web UI"),
        (f'kvclient.Client("{cluster.addresses[0]}"{tls})', "connect from Python"),
        (f"{scheme}://{cluster.addresses[0]}", "connect a Redis client"),
    ]


def _tolerates_one_failure(cluster: LocalCluster) -> bool:
    """Return whether reads would still succeed after any one node is killed."""
    usual = next(one for one in cluster.settings.keyspaces if one.name == config.DEFAULT_KEYSPACE)
    return usual.r < usual.n and len(cluster.running()) == len(cluster.nodes)


def _runnable_command(words: str, arguments: Arguments) -> str:
    """Return a command line that works in this shell, even if `kvnode` is not on the PATH."""
    line = command_line(words, arguments.data)
    called = Path(sys.argv[0])
    found = shutil.which("kvnode")
    if called.name != "kvnode" or (found and Path(found).resolve() == called.resolve()):
        return line
    return shlex.quote(os.path.relpath(called)) + line.removeprefix("kvnode")


def _watch(cluster: LocalCluster, known: dict[str, int | None]) -> int:
    """Report nodes that start or exit, until none is running or a signal arrives."""
    clean: dict[str, bool] = {}
    while any(known.values()):
        time.sleep(_WATCH_S)
        # Watch all running nodes, including those that `kvnode add` has started since this command
        # began.
        now = dict.fromkeys(known) | {name: one.pid for name, one in cluster.living().items()}
        if any(pid and not now[name] and process.observed(pid) for name, pid in known.items()):
            # The process is running, but its pid file is gone.
            raise CommandError(f"{cluster.directory} was removed: its nodes will stop on their own")
        for name in now:
            pid = known.get(name)
            if pid is not None and now[name] != pid:
                clean[name] = _report_exit(cluster, name, pid)
            if now[name] is not None and now[name] != pid:
                print(f"{name} started (pid {now[name]})", flush=True)
        known = now
    print(f"no node is left running: `{command_line('up', cluster.directory)}` starts them again")
    return 0 if all(clean.values()) else FAILED


def _report_exit(cluster: LocalCluster, name: str, pid: int) -> bool:
    """Print how a node exited; return False if it is known to have crashed or been killed."""
    status = cluster.exit_status(pid)
    nodes = cluster.nodes
    with suppress(config.ConfigError):
        nodes = LocalCluster(cluster.directory).nodes  # Members may have changed since the start.
    if status == 0 or name not in nodes:
        print(f"{name} stopped", flush=True)
        return True
    how = "ended" if status is None else f"exited with {status}"
    if status is not None and status < 0:
        how = f"was killed by {signal.Signals(-status).name}"
    again = command_line(f"start {name}", cluster.directory)
    hint = f"`{again}` starts it again; its log is {nodes[name].log}"
    print(f"kvnode: {name} {how}: {hint}", file=sys.stderr, flush=True)
    return status is None


def _stop(cluster: LocalCluster, only: Collection[str] | None) -> bool:
    """Stop the nodes in `only`, or all nodes if it is None; return whether any was running."""
    try:
        count = sum(only is None or name in only for name in cluster.living())
        if not count:
            return False
        _try_print(f"\nstopping {terminal.count(count, 'node')} …")
        with cluster.lock():
            killed = cluster.stop(only)
    except KeyboardInterrupt:
        interrupts.ignore_further()
        killed = cluster.stop(only, timeout_s=0.0)
    _try_print("stopped" if not killed else f"stopped, {killed} of them by force")
    return True


def _try_print(text: str) -> None:
    """Print a line and ignore errors, because stopping the nodes matters more."""
    with suppress(OSError, ValueError):
        print(text, flush=True)
