"""Runs complete servers in the process of the test."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from kvnode.lifecycle.cluster_key import create
from kvnode.lifecycle.server import Server
from kvnode.runtime.admin.http import HttpServer
from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.settings import config
from kvnode.storage.data_directory import DataDirectory
from tests.support.processes.nodes import free_base
from tests.unit.runtime.builders import turns


class Node:
    """One node of a cluster, in this process."""

    def __init__(self, cluster: Cluster, number: int, *, host: str) -> None:
        self.address = f"{host}:{cluster.base + number - 1}"
        self.folder = DataDirectory.open(
            cluster.directory / f"n{number}",
            cluster_id=cluster.birth.cluster_id.hex(),
            node_id=f"n{number}",
        )
        self.stop = asyncio.Event()
        self.site = HttpServer(self.address, Readiness())
        self.server = Server.open(
            node_id=f"n{number}",
            config=cluster.config,
            cluster_key=cluster.birth,
            folder=self.folder,
            listen=self.address,
            overrides={},
            incarnation=100 * cluster.incarnations() + number,
            sync_journal=None,
            site=self.site,
        )

    async def live(self) -> None:
        try:
            await self.server.run(self.stop)
        finally:
            self.folder.close()
            await asyncio.to_thread(self.site.close)

    async def ready(self) -> None:
        while self.server.readiness.state == "starting":
            await turns()


class Cluster:
    """A cluster of in-process nodes on free ports."""

    def __init__(self, directory: Path, count: int, settings: str = "") -> None:
        self.directory = directory
        self.base = free_base(count)
        text = config.render(config.default_config(count, self.base)) + settings
        self.config = config.parse(text)
        self.birth = create(directory)
        self._lives = 0

    def incarnations(self) -> int:
        self._lives += 1
        return self._lives

    @asynccontextmanager
    async def node(self, number: int = 1, *, host: str = "127.0.0.1") -> AsyncIterator[Node]:
        """Run a node; stop it gracefully at the end."""
        node = Node(self, number, host=host)
        task = asyncio.create_task(node.live())
        ready = asyncio.create_task(node.ready())
        await asyncio.wait((task, ready), return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        try:
            yield node
        finally:
            node.stop.set()
            await task

    @asynccontextmanager
    async def linked(self) -> AsyncIterator[list[Node]]:
        """Run all nodes, linked with one another."""
        async with AsyncExitStack() as stack:
            starts = [self.node(number) for number in range(1, len(self.config.nodes) + 1)]
            nodes = await asyncio.gather(*map(stack.enter_async_context, starts))
            for node in nodes:
                while len(node.server.node.coordinator.reachable) < len(nodes) - 1:
                    await turns()
            yield list(nodes)
