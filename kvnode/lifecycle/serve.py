"""`kvnode serve`: runs one node until it receives a stop signal.

    starting --store open, peers connected or timed out--> up --SIGTERM--> stopping --> exited
        ^--- a damaged store, or a failed background job ---'

An error before the node serves prints one line on stderr and exits with status 1. A crashed task, a
failed storage thread or a failed log sync ends the process with an error. Acknowledged writes are
durable, and the peers continue without the node.

If the store turns out to be damaged, the process restarts itself with `exec`, keeping its command
and pid. It rebuilds the store before serving (kvnode.storage.rebuild), and its reads do not count
towards quorums until it has caught up. When a background job raises an exception, the process
restarts in the same way and pauses the job.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import secrets
import stat
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kvnode.lifecycle.cluster_key import ClusterKey, ClusterKeyError
from kvnode.lifecycle.cluster_key import load as load_cluster_key
from kvnode.lifecycle.faults import requested_faults
from kvnode.lifecycle.inherited_config import config_text, pass_on
from kvnode.lifecycle.log_lines import shape_output
from kvnode.lifecycle.logs import begin_logging
from kvnode.lifecycle.signals import SIGNALS, end_later, interruptible
from kvnode.lifecycle.systemd import start_notifier
from kvnode.runtime.access.certificates import Certificates
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.settings.config import ClusterConfig, parse
from kvnode.runtime.settings.toml import ConfigError, ServeError, address_fault, is_loopback
from kvnode.runtime.sockets import wait_for_own_name
from kvnode.storage.data_directory import DataDirectory, DataDirectoryError
from kvnode.storage.port import StorageDamaged, StorageError, StorageFenced
from kvnode.storage.privacy import is_open_to_others
from kvproto.text.passwords import hide_passwords
from kvproto.text.paths import user_path

log = logging.getLogger(__name__)

_SWITCH_INTERVAL_S = 0.0003
"""Python's thread switch interval in seconds, which bounds the storage thread's wait for the GIL.

Measured: 307 us per flush through that thread, against 217 us for the bare call.
"""

_GC_THRESHOLDS = 5_000, 2, 5
"""Python's thresholds for collecting garbage cycles.

With the default of 700 objects, the operations in flight alone start collections, which free
nothing. The other two numbers are lowered, so that old cycles are collected about as soon as usual.
"""

_GRPC_EXPERIMENTS = "-event_engine_client,-event_engine_listener"
"""Selects gRPC's older poller, which wakes fewer threads.

The newer one has a thread pool, so that in an asyncio program each message crosses two more
threads. With the older one, a test process that forwards gRPC messages uses 0.69 times the CPU (2
cores, Python 3.11, grpcio 1.85.1). A later grpcio without the older poller logs a line and ignores
this.
"""

_STDERR = 2


@dataclass(frozen=True, slots=True)
class ServeOptions:
    """The command-line options of `kvnode serve`."""

    node: str
    config: Path
    data: Path | None = None
    """The data directory. None means the configured one, or else the node's id under `home`."""
    home: Path = Path()
    listen: str | None = None
    peers: Mapping[str, str] = ()  # type: ignore[assignment]
    insecure: bool = False
    restored: bool = False
    """The operator confirms that the node's previous instance, at another location, is gone."""
    log: str = "text"
    """The log format on standard output: text, json or none."""


def run(options: ServeOptions) -> int:
    """Serve until SIGTERM or SIGINT, and return the exit status."""
    SIGNALS.heed()
    try:
        return _end(_run(options))
    except (ServeError, ConfigError, ClusterKeyError, DataDirectoryError, StorageError) as exc:
        if log.hasHandlers():  # otherwise logging would print it on stderr a second time
            log.error("refused why=%s", exc)
        return _end(1, f"{exc}")


def _run(options: ServeOptions) -> int:
    with interruptible():  # the operator's files may be pipes, whose reads can block forever
        text = config_text(options.config)
        config = parse(text, str(options.config))
        cluster_key = load_cluster_key(options.config.parent)
        listen, gate = check_node(options, config)
    data = _folder_of(options, config)
    folder = DataDirectory.open(
        data,
        cluster_id=cluster_key.cluster_id.hex(),
        node_id=options.node,
        cluster_name=config.name,
    )
    try:
        if is_open_to_others(data):  # Only its contents could be closed, so close later ones too.
            os.umask(os.umask(0o077) | stat.S_IRWXO)
        file = begin_logging(data, bytes_max=config.limits.log_bytes)
        shape_output(options.log)
        SIGNALS.reopen = file.reopenIfNeeded
        _warn(options, config, listen)
        wait_for_own_name(listen)
        return _serve(options, config, cluster_key, folder, listen, gate, text)
    finally:
        folder.close()


def _serve(
    options: ServeOptions,
    config: ClusterConfig,
    cluster_key: ClusterKey,
    folder: DataDirectory,
    listen: str,
    gate: Gate | None,
    text: str,
) -> int:
    os.environ.setdefault("GRPC_EXPERIMENTS", _GRPC_EXPERIMENTS)  # read when gRPC is loaded
    import uvloop  # noqa: PLC0415  # noqa: PLC0415

    from kvnode.core.replica.dots import new_actor  # noqa: PLC0415
    from kvnode.runtime.admin.alarms import AlarmCounter  # noqa: PLC0415
    from kvnode.runtime.admin.http import HttpServer  # noqa: PLC0415
    from kvnode.runtime.admin.readiness import Readiness  # noqa: PLC0415

    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    _open_more_files()
    site = HttpServer(listen, Readiness(), gate=gate)
    alarms = AlarmCounter(folder.path)
    logging.getLogger().addHandler(alarms)
    site.registry.register(alarms)
    start_notifier(site.readiness)
    SIGNALS.end = end_later  # from here on, the store must be closed cleanly
    from kvnode.lifecycle.server import Server  # noqa: PLC0415 (slow)

    faults = requested_faults()  # set by tests
    server = Server.open(
        node_id=options.node,
        config=config,
        cluster_key=cluster_key,
        folder=folder,
        listen=listen,
        overrides=dict(options.peers),
        incarnation=new_actor(wall_ms(), secrets.randbits(64)),
        sync_journal=_sync_journal(),
        is_restored=options.restored,
        site=site,
        faults=faults,
    )
    if faults is not None:
        faults.begin()
    gc.collect()
    gc.freeze()  # modules and settings are never freed, so the collector can skip them
    gc.set_threshold(*_GC_THRESHOLDS)
    gc.enable()  # kvnode.cli.cluster.serve disabled it during startup
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_run_until_stopped(server, folder, text, config.limits.drain_ms / 1_000))


def _open_more_files() -> None:
    """Raise the limit on open files to the hard limit. Many systems default to 1,024.

    Each grpcio client needs three descriptors, because it is relayed (kvnode.runtime.listener).
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):  # some systems reject "unlimited"
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


async def _run_until_stopped(
    server: object, folder: DataDirectory, text: str, drain_s: float
) -> int:
    from kvnode.core.tasks.failures import JobFailed  # noqa: PLC0415
    from kvnode.lifecycle.job_failures import record_failure  # noqa: PLC0415
    from kvnode.lifecycle.server import Server  # noqa: PLC0415
    from kvnode.lifecycle.store_completeness import note_failed_sync  # noqa: PLC0415
    from kvnode.lifecycle.termination import DiskHangs, exit_if_stop_hangs  # noqa: PLC0415
    from kvnode.runtime.peers.membership import RestartRequired  # noqa: PLC0415

    assert isinstance(server, Server)
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    SIGNALS.end = partial(loop.call_soon_threadsafe, stop.set)
    if SIGNALS.stop_requested:
        stop.set()
    last_resort = asyncio.create_task(exit_if_stop_hangs(stop, drain_s))
    try:
        await server.run(stop)
    except BaseException as exc:
        root = _cause(exc, folder)
        if isinstance(root, ServeError):  # a startup error, raised inside a task group
            raise root from None
        if isinstance(root, DiskHangs):
            log.error("stopped clean=no why=%s", root)
            os._exit(_end(70, str(root)))
        if is_damage(root):
            log.error("alarm store_is_damaged why=%s", " ".join(str(root).split()))
            # the restart rebuilds the store
            _restart(text, partial(folder.request_rebuild, str(root)))
        elif isinstance(root, RestartRequired):
            log.info("begins_anew why=%s", root)
            _restart(text)
        elif isinstance(root, JobFailed):
            record_failure(server.node, root)
            _restart(text)
        elif isinstance(root, StorageFenced):
            note_failed_sync(folder.store_path, server.node.topology, str(root))
        log.critical("crashed", exc_info=exc)
        # No cleanup could make the data on disk more correct, so exit as if killed.
        os._exit(_end(70, f"crashed: {root}"))
    finally:
        last_resort.cancel()
        SIGNALS.end = end_later
    return 0


def is_damage(exc: BaseException) -> bool:
    """Return whether the exception means that the store must be rebuilt."""
    return isinstance(exc, StorageDamaged) or isinstance(exc.__cause__, StorageDamaged)


def _restart(text: str, note: Callable[[], None] = lambda: None) -> None:
    """Call `note`, then replace this process by a new run of the same command.

    `exec` is used because no thread, socket or cache of the failed run can be trusted. `text` is
    the content of cluster.toml, which the new run uses instead of reading the file. This returns
    only if the restart fails.
    """
    try:
        note()
        pass_on(text)
        logging.shutdown()
        for opened in list(Path("/dev/fd").iterdir()):
            if int(opened.name) > _STDERR:
                # the descriptor of the directory listing is already closed
                with contextlib.suppress(OSError):
                    os.set_inheritable(int(opened.name), False)
        SIGNALS.leave_to_next()
        if SIGNALS.stop_requested:
            os._exit(0)
        os.execv(sys.executable, sys.orig_argv)
    except OSError as exc:
        _end(70, f"cannot restart: {exc}")


def _end(status: int, why: str = "") -> int:
    """Close the log, print the reason for a failure, and return the exit status.

    The reason must be the last line of output, because `kvnode up` shows that line.
    """
    logging.shutdown()
    if why:
        sys.stderr.write(f"kvnode serve: {hide_passwords(why, sys.argv)}\n")
    return status


def _cause(exc: BaseException, folder: DataDirectory) -> BaseException:
    """Return why the node failed: the loss of its data directory, or else the first exception."""
    try:
        folder.check_there()
    except DataDirectoryError as gone:
        return gone
    return _root(exc)


def _root(exc: BaseException) -> BaseException:
    while isinstance(exc, BaseExceptionGroup):
        exc = exc.exceptions[0]
    return exc


def check_node(options: ServeOptions, config: ClusterConfig) -> tuple[str, Gate | None]:
    """Validate one node's settings, and return its listen address and authentication gate.

    Raises:
        ServeError: The node is unknown, its address is unsafe, or its certificates are unusable.
    """
    return _listen_address(options, config), _gate_of(options, config)


def _listen_address(options: ServeOptions, config: ClusterConfig) -> str:
    known = {node.id: node.address for node in config.nodes}
    if options.node not in known:
        names = ", ".join(known)
        raise ServeError(f"{options.config} has no node {options.node!r}; it has {names}")
    address = options.listen or known[options.node]
    if fault := address_fault(address):
        raise ServeError(f"--listen {address}: {fault}")
    is_open = config.certs is None and not is_loopback(address.rpartition(":")[0])
    if is_open and not options.insecure:
        raise ServeError(
            f"{address} can be reached from other machines, and without TLS anyone could read "
            "and write all data: enable TLS with `kvnode certs`, use a loopback address, or, "
            "on a private network, run `kvnode serve --insecure`"
        )
    return address


def _gate_of(options: ServeOptions, config: ClusterConfig) -> Gate | None:
    """Return the authentication gate, or None if the cluster does not use TLS.

    Raises:
        ServeError: The node's certificates are missing or invalid.
    """
    if config.certs is None:
        return None
    (address,) = [node.address for node in config.nodes if node.id == options.node]
    host = address.rpartition(":")[0].strip("[]")
    return Gate(Certificates(user_path(config.certs, options.config.parent), options.node, host))


def _folder_of(options: ServeOptions, config: ClusterConfig) -> Path:
    if options.data is not None:
        return options.data
    (own,) = [node.data for node in config.nodes if node.id == options.node]
    return user_path(own, options.config.parent) if own else options.home / options.node


def _warn(options: ServeOptions, config: ClusterConfig, listen: str) -> None:
    for warning in config.warnings:
        log.warning("config %s", warning)
    for peer in {*dict(options.peers)} - {node.id for node in config.nodes}:
        log.warning("config --peer %s: no such node in %s yet", peer, options.config)
    if config.certs is None and not is_loopback(listen.rpartition(":")[0]):
        text = "is open (--insecure): anyone who can reach it may read, write and delete all data"
        log.warning("insecure %s %s", listen, text)


def _sync_journal() -> Path | None:
    """Return the file in which every sync records the WAL's length, if a power-failure test set
    one.
    """
    path = os.environ.get("KVNODE_SYNC_JOURNAL")
    return Path(path) if path else None
