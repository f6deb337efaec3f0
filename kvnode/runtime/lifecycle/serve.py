"""`kvnode serve`: be one node until told to stop.

    starting --store open, peers heard or waited for--> up --SIGTERM--> stopping --drained--> gone
       ^--- a damaged store, or a failed background job ---'

Every refusal before the node serves is one line on stderr and exit status 1. A task that crashes, a
storage thread that fails or a log that cannot be synced ends the process loudly: what it has
acknowledged is durable, and its peers go on without it. A store that turns out to be damaged ends
this life too, but not the process: it begins anew, as the same command under the same pid, rebuilds
the store before it serves anything (kvnode.storage.rebuild), and does not count until proven.
When a background job raises an exception, the process restarts in the same way and pauses the job.
Tests: tests/unit/runtime/lifecycle/test_serve.py, tests/cluster/test_serve.py, test_damage.py
there.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import secrets
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kvnode.runtime.access.certificates import Certificates
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.lifecycle.cluster_key import ClusterKey, ClusterKeyError
from kvnode.runtime.lifecycle.cluster_key import load as load_cluster_key
from kvnode.runtime.lifecycle.faults import asked_for
from kvnode.runtime.lifecycle.inherited_config import config_text, pass_on
from kvnode.runtime.lifecycle.log_lines import shape_output
from kvnode.runtime.lifecycle.logs import begin_logging
from kvnode.runtime.lifecycle.signals import SIGNALS, end_later, interruptible
from kvnode.runtime.lifecycle.systemd import keep_told
from kvnode.runtime.settings.config import ClusterConfig, parse
from kvnode.runtime.settings.toml import ConfigError, ServeError, address_fault, is_loopback
from kvnode.storage.data_directory import DataDirectory, DataDirectoryError
from kvnode.storage.port import StorageDamaged, StorageError, StorageFenced

log = logging.getLogger(__name__)

_SWITCH_INTERVAL_S = 0.0003
"""The storage thread gets the interpreter back this soon after a sync (measured: 307 us a flush
through it, against 217 us for the bare call)."""

_GRPC_EXPERIMENTS = "-event_engine_client,-event_engine_listener"
"""gRPC's older poller wakes fewer threads: its newer one has a pool of them, and for an asyncio
program each message crosses two more. Two echo hops in a row take 0.69 times the CPU of the process
in between (2 cores, Python 3.11, grpcio 1.85.1). A later grpcio that has no older poller ignores
this, with a line in its log."""

_STDERR = 2


@dataclass(frozen=True, slots=True)
class ServeOptions:
    """What the command line says."""

    node: str
    config: Path
    data: Path | None = None
    """The node's folder; None: as the configuration says, or else one of its id in `home`."""
    home: Path = Path()
    listen: str | None = None
    peers: Mapping[str, str] = ()  # type: ignore[assignment]
    insecure: bool = False
    restored: bool = False
    """Its operator vouches that the life known at another place is over."""
    log: str = "text"
    """What standard output gets: text | json | none."""


def run(options: ServeOptions) -> int:
    """Serve until SIGTERM or SIGINT. Returns the exit status."""
    SIGNALS.heed()
    try:
        return _end(_run(options))
    except (ServeError, ConfigError, ClusterKeyError, DataDirectoryError, StorageError) as exc:
        if log.hasHandlers():  # else logging would say it on stderr once more
            log.error("refused why=%s", exc)
        return _end(1, f"{exc}")


def _run(options: ServeOptions) -> int:
    with interruptible():  # the operator's files may be pipes, whose reads can block forever
        text = config_text(options.config)
        config = parse(text, str(options.config))
        birth = load_cluster_key(options.config.parent)
        listen = _listen_address(options, config)
        gate = _gate_of(options, config)
    data = _folder_of(options, config)
    folder = DataDirectory.open(
        data,
        cluster_id=birth.cluster_id.hex(),
        node_id=options.node,
        cluster_name=config.name,
    )
    try:
        file = begin_logging(data, bytes_max=config.limits.log_bytes)
        shape_output(options.log)
        SIGNALS.reopen = file.reopenIfNeeded
        _warn(options, config, listen)
        return _serve(options, config, birth, folder, listen, gate, text)
    finally:
        folder.close()


def _serve(
    options: ServeOptions,
    config: ClusterConfig,
    birth: ClusterKey,
    folder: DataDirectory,
    listen: str,
    gate: Gate | None,
    text: str,
) -> int:
    os.environ.setdefault("GRPC_EXPERIMENTS", _GRPC_EXPERIMENTS)  # read when gRPC is loaded
    import uvloop  # noqa: PLC0415 (after the refusals, which should be quick)

    from kvnode.core.replica.dots import new_actor  # noqa: PLC0415
    from kvnode.runtime.admin.http import HttpServer  # noqa: PLC0415
    from kvnode.runtime.admin.readiness import Readiness  # noqa: PLC0415

    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    _open_more_files()
    site = HttpServer(listen, Readiness(), gate=gate)
    keep_told(site.readiness)
    SIGNALS.end = end_later  # the store is closed in order
    from kvnode.runtime.lifecycle.server import Server  # noqa: PLC0415 (slow)

    server = Server.open(
        node_id=options.node,
        config=config,
        birth=birth,
        folder=folder,
        listen=listen,
        overrides=dict(options.peers),
        incarnation=new_actor(wall_ms(), secrets.randbits(64)),
        sync_journal=_sync_journal(),
        is_restored=options.restored,
        site=site,
    )
    if (faults := asked_for()) is not None:  # by a test
        faults.begin()
        server.disk = faults.disk(server.disk)
    gc.collect()
    gc.freeze()  # modules and settings never die: keep the collector off them
    gc.enable()  # kvnode.cli.cluster.serve had it wait until here
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_until_told(server, folder, text))


def _open_more_files() -> None:
    """Take as many files as this process may have: many systems begin with 1,024.

    A client of gRPC's takes three, since it is handed through (kvnode.runtime.listener).
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):  # where "unlimited" is more than there can be
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


async def _until_told(server: object, folder: DataDirectory, text: str) -> int:
    from kvnode.core.jobs.failures import JobFailed  # noqa: PLC0415
    from kvnode.runtime.lifecycle.job_failures import record_failure  # noqa: PLC0415
    from kvnode.runtime.lifecycle.server import Server  # noqa: PLC0415
    from kvnode.runtime.lifecycle.store_completeness import note_failed_sync  # noqa: PLC0415
    from kvnode.runtime.peers.membership import RestartRequired  # noqa: PLC0415

    assert isinstance(server, Server)
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    SIGNALS.end = partial(loop.call_soon_threadsafe, stop.set)
    if SIGNALS.is_told:
        stop.set()
    try:
        await server.run(stop)
    except BaseException as exc:
        root = _cause(exc, folder)
        if isinstance(root, ServeError):  # a refusal, met inside a task group
            raise root from None
        if is_damage(root):
            log.error("alarm store_is_damaged why=%s", " ".join(str(root).split()))
            _begin_anew(text, partial(folder.ask_rebuild, str(root)))  # which rebuilds the store
        elif isinstance(root, RestartRequired):
            log.info("begins_anew why=%s", root)
            _begin_anew(text)
        elif isinstance(root, JobFailed):
            record_failure(server.node, root)
            _begin_anew(text)
        elif isinstance(root, StorageFenced):
            note_failed_sync(folder.store_path, server.node.topology, str(root))
        log.critical("crashed", exc_info=exc)
        # Nothing that runs now could make the disk any truer: go, as a kill would.
        os._exit(_end(70, f"crashed: {root}"))
    finally:
        SIGNALS.end = end_later
    return 0


def is_damage(exc: BaseException) -> bool:
    """Say whether a node that ended so has a store that must be rebuilt."""
    return isinstance(exc, StorageDamaged) or isinstance(exc.__cause__, StorageDamaged)


def _begin_anew(text: str, note: Callable[[], None] = lambda: None) -> None:
    """Replace this process by a new start of the same command, for which something is noted.

    Not within this process: nothing of the old life (threads, sockets, caches) is left to trust.
    `text` is the content of cluster.toml, which the new start uses instead of reading the file.
    Returns only if even that is not possible.
    """
    try:
        note()
        pass_on(text)
        logging.shutdown()
        for opened in list(Path("/dev/fd").iterdir()):
            if int(opened.name) > _STDERR:
                with contextlib.suppress(OSError):  # the listing's own
                    os.set_inheritable(int(opened.name), False)
        SIGNALS.leave_to_next()
        if SIGNALS.is_told:
            os._exit(0)
        os.execv(sys.executable, sys.orig_argv)
    except OSError as exc:
        _end(70, f"cannot begin anew: {exc}")


def _end(status: int, why: str = "") -> int:
    """Return the exit status, with the log closed. Why it is not 0 comes last of all that is said:
    that line is what `kvnode up` shows."""
    logging.shutdown()
    if why:
        sys.stderr.write(f"kvnode serve: {why}\n")
    return status


def _cause(exc: BaseException, folder: DataDirectory) -> BaseException:
    """Return what ended a node: whatever failed first, without its folder that is the cause."""
    try:
        folder.check_there()
    except DataDirectoryError as gone:
        return gone
    return _root(exc)


def _root(exc: BaseException) -> BaseException:
    while isinstance(exc, BaseExceptionGroup):
        exc = exc.exceptions[0]
    return exc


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
            f"{address} can be reached from other machines, and anybody there could read and write "
            "everything: make certificates for the cluster (`kvnode certs`), use a loopback "
            "address or, if the network is yours alone, `kvnode serve --insecure`"
        )
    return address


def _gate_of(options: ServeOptions, config: ClusterConfig) -> Gate | None:
    """Return who lets people in, in a cluster that speaks TLS. Raises: ServeError."""
    if config.certs is None:
        return None
    (address,) = [node.address for node in config.nodes if node.id == options.node]
    host = address.rpartition(":")[0].strip("[]")
    return Gate(Certificates(options.config.parent / config.certs, options.node, host))


def _folder_of(options: ServeOptions, config: ClusterConfig) -> Path:
    if options.data is not None:
        return options.data
    (own,) = [node.data for node in config.nodes if node.id == options.node]
    return options.config.parent / own if own else options.home / options.node


def _warn(options: ServeOptions, config: ClusterConfig, listen: str) -> None:
    for warning in config.warnings:
        log.warning("config %s", warning)
    for peer in {*dict(options.peers)} - {node.id for node in config.nodes}:
        log.warning("config --peer %s: no such node in %s, yet", peer, options.config)
    if config.certs is None and not is_loopback(listen.rpartition(":")[0]):
        text = "is open (--insecure): whoever reaches it may read, write and drop everything"
        log.warning("insecure %s %s", listen, text)


def _sync_journal() -> Path | None:
    """For power-cut tests: where each completed sync notes the log's length."""
    path = os.environ.get("KVNODE_SYNC_JOURNAL")
    return Path(path) if path else None
