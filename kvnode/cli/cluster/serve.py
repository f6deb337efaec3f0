"""`kvnode serve` and `kvnode config`: thin wrappers around the runtime.

This module imports as little as possible, because `kvnode up` starts several nodes at once and the
user waits for all of them.
"""

from __future__ import annotations

import gc
import os
import sys
from pathlib import Path
from typing import NoReturn

from kvnode.cli.arguments import Arguments
from kvnode.cli.common_flags import DEFAULT_DATA
from kvnode.cli.errors import CommandError, UsageError


def serve(arguments: Arguments) -> NoReturn:
    """Run one node until it is stopped."""
    if arguments.join is not None:
        from kvnode.cli.cluster.joining import prepare, require_key  # noqa: PLC0415 (slow import)

        arguments.config = prepare(arguments)
        require_key(arguments.config)
    elif arguments.config is None:
        raise UsageError(
            "serve needs --config with the path of a cluster.toml, or --join HOST:PORT"
        )
    # Garbage collection during imports frees nothing, and takes a tenth of the start-up time.
    gc.disable()
    from kvnode.lifecycle.serve import ServeOptions, run  # noqa: PLC0415 (slow import)

    options = ServeOptions(
        node=arguments.node,
        config=arguments.config,
        data=arguments.data,
        home=DEFAULT_DATA,
        listen=arguments.listen,
        peers=dict(arguments.peer),
        insecure=arguments.insecure,
        restored=arguments.restored,
        log=arguments.log,
    )
    _exit_now(run(options))


def _exit_now(status: int) -> NoReturn:
    """Exit immediately. All data is durable and all log lines are written by now.

    gRPC's threads can block interpreter shutdown: with grpcio 1.85, one of ten nodes hung forever
    after a clean stop.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def config(arguments: Arguments) -> int:
    """Print default or current settings, check a cluster.toml, or create a cluster.key."""
    if arguments.check is not None:
        if arguments.defaults or arguments.key or arguments.of:
            raise UsageError("--check cannot be combined with --defaults, --key or --of")
        from kvnode.cli.cluster.config_check import check  # noqa: PLC0415 (slow import)

        return check(arguments.check, arguments.node, insecure=arguments.insecure)
    if arguments.node is not None or arguments.insecure:
        raise UsageError("--node and --insecure need --check FILE")
    if arguments.key is not None:
        return _make_key(arguments.key)
    if arguments.of is not None:
        from kvnode.cli.cluster.config_file import show  # noqa: PLC0415 (slow import)

        return show(arguments.of)
    if not arguments.defaults:
        raise UsageError(
            "kvnode config needs --defaults (print the default settings), --of HOST:PORT "
            "(print a running cluster's settings), --check FILE (validate a cluster.toml) "
            "or --key DIR (create a cluster.key)"
        )
    from kvnode.runtime.settings.config import render_defaults  # noqa: PLC0415 (slow import)

    print(render_defaults(), end="")
    return 0


def _make_key(folder: Path) -> int:
    from kvnode.lifecycle import cluster_key  # noqa: PLC0415 (slow import)
    from kvnode.runtime.settings import config  # noqa: PLC0415 (slow import)

    file, settings = folder / cluster_key.FILE, folder / "cluster.toml"
    if file.exists():
        raise CommandError(f"{file} already exists; a new key would belong to a different cluster")
    nodes = [node.id for node in config.load_members(settings)[1]] if settings.exists() else []
    cluster_key.create(folder, nodes)
    print(f"created {file}, the id and secret of a new cluster: copy it to every machine")
    if not nodes:
        print(f"{settings} was not found, so all nodes must be up at the cluster's first start")
    return 0
