"""Everything that a step works with: the real cluster, its clients, and the model."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import kvclient
from kvclient.testing import Cluster
from kvclient.testing.process import command_found
from tests.model.cache import Cache
from tests.model.calls import Caller, is_transient
from tests.model.clients import NEW, Clients, EventLoop
from tests.model.commands import CommandProcess
from tests.model.consumers import Consumers
from tests.model.health import Health
from tests.model.redis_clients import RedisClients
from tests.model.reference.copies import Contents, Snapshot
from tests.model.reference.failure import Failure
from tests.model.reference.layout import REGIONS, Layout
from tests.model.reference.model import Model
from tests.model.reference.typed import TypedKey
from tests.model.tables import Tables
from tests.model.values import VALUE_BYTES_MAX
from tests.support.processes import tiny_store

WAIT_S = 300.0
"""The time that the cluster gets to converge or to move its replicas."""
_SETTINGS = f"[limits]\nvalue_bytes = {VALUE_BYTES_MAX}\n"


class World:
    """A running cluster and its model. Everything that it starts is registered with `stack`.

    Args:
        stack: ends all processes and threads when it is closed.
        folder: an empty folder for the nodes' data and the commands' files.
        layout: the initial layout.
        kvnode: the path of another version's `kvnode` command, for nodes and commands. The nodes
            of this version have tiny stores, so that they read records from disk.
        is_secured: whether the cluster uses TLS. Clients and commands then log in as `admin`.

    Attributes:
        notes: how often each tolerated event occurred.
        job: the command that runs in the background (tests/model/steps/jobs.py).
        change: the membership change that runs in the background.
        exports: the checked contents of each export file.
        backup: the expected contents of the latest backup.
        typed_exports, typed_backup: the typed keys in each of these.
        redis: makes the calls of the Redis steps. Its clients are named after their nodes.
        may_be_behind: the nodes that may have missed a change of the topology.
        uncertain_writers: the node, keyspace and key of each uncertain Redis increment.
        has_conditional_writes: the cluster has answered its first conditional call.
        follows_feeds: the step FollowFeeds has run.
        cache: the evicting keyspace, once the step UseCache has run.
        tables: the table with indexes, once the step UseTables has run.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        layout: Layout,
        kvnode: str | None,
        *,
        is_secured: bool = False,
    ) -> None:
        self._stack = stack
        self._command = (kvnode,) if kvnode else command_found()
        # The kit puts this checkout on the nodes' path, which would hide the other version.
        self._environment = {"PYTHONPATH": ""} if kvnode else {}
        self._tally = folder / "cold"
        self.layout = layout
        self.model = Model(layout)
        self.files = folder / "files"
        self.files.mkdir(parents=True)
        regions = {name: len(nodes) for name, nodes in REGIONS.items()} if layout.remote else None
        self.cluster = stack.enter_context(
            Cluster(
                len(layout.members),
                regions=regions,
                newcomers=0 if regions else len(layout.machines) - len(layout.members),
                directory=folder / "cluster",
                settings=_SETTINGS,
                links=bool(regions),
                is_secured=is_secured,
                command=self._command if kvnode else tiny_store.COMMAND,
                environment={**self._environment, tiny_store.VARIABLE: str(self._tally)},
            )
        )
        self.loop = EventLoop()
        stack.callback(self.loop.close)
        self.clients = Clients(self.seeds, self.loop)
        stack.callback(self.clients.close)
        self.health = Health(
            self.cluster, layout.members + layout.remote if regions else layout.machines
        )
        stack.callback(self.health.close)
        self.notes: Counter[str] = Counter()
        self.caller = Caller(self.clients, self.model, self.health.check, self.notes)
        self.redis_clients = RedisClients(self.cluster, is_secured=is_secured)
        stack.callback(self.redis_clients.close)
        self.redis = Caller(self.redis_clients, self.model, self.health.check, self.notes)
        self.may_be_behind: set[str] = set()
        self.uncertain_writers: set[tuple[str, str, str]] = set()
        self.job: Any = None
        self.change: Future | None = None
        self.exports: dict[str, Contents] = {}
        self.backup: dict[str, Snapshot] = {}
        self.typed_exports: dict[str, dict[bytes, TypedKey]] = {}
        self.typed_backup: dict[str, dict[bytes, TypedKey]] = {}
        self.has_conditional_writes = False
        self.follows_feeds = False
        self.consumers = Consumers(self)
        self.cache: Cache | None = None
        self.tables: Tables | None = None

    def seeds(self) -> list[str]:
        return [self.cluster.node(node).address for node in self.layout.members]

    @property
    def admin(self) -> kvclient.Client:
        """A client for the test's own queries, which no step uses for data."""
        return self.clients.get("admin")

    def start_command(self, words: Sequence[object]) -> CommandProcess:
        """Start `kvnode` with these arguments in the folder of files."""
        words = [*self._command, *map(str, words), "--seeds", ",".join(self.seeds())]
        process = CommandProcess(words, self._environment, self.files)
        self._stack.callback(process.close)
        return process

    def wait_until(self, what: str, obstacle: Callable[[], object]) -> None:
        """Wait until `obstacle` returns something false. Raises: Failure."""
        began = time.monotonic()
        while True:
            try:
                found = obstacle()
            except kvclient.KVError as error:
                if not is_transient(error):
                    raise
                found = error
            if not found:
                return
            self.health.check()
            waited_s = time.monotonic() - began
            if waited_s > WAIT_S:
                raise Failure("no progress", f"waited {WAIT_S:.0f} s until {what}: {found}")
            time.sleep(min(0.02 + waited_s / 10, 0.3))

    def check_for_hints(self) -> None:
        """Allow stale reads in the model if a fallback node has accepted a write, as it may on a
        busy machine.
        """
        now = time.time()
        if self.model.is_calm and any(map(self.layout.may_use_fallbacks, self.layout.keyspaces)):
            ledgers = self.caller.insist("listing hints", lambda: self.admin.hints()).values()
            if any(each is None or any(one.pending for one in each) for each in ledgers):
                self.model.disturb()
        self.model.confirm_calm(now)

    def end_step(self) -> None:
        self.may_be_behind |= self.layout.impaired
        self.consumers.on_step()
        if self.cache:
            self.cache.on_step()
        self.clients.disconnect(NEW)
        self.notes["cold records"] = tiny_store.cold_records(self._tally)
        self.health.check()
