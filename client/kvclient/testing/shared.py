"""The cluster that the tests of one process share.

An application may read KVNODE_URL when it is imported, before it is known whether any test needs a
cluster. The ports are therefore reserved at once, but the nodes start only when a test or a client
needs them.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from kvclient._base import observers
from kvclient.testing import environment
from kvclient.testing.cluster import Cluster
from kvclient.testing.files import KitError
from kvproto.text.url import read_url


class SharedCluster:
    """A `Cluster` that starts on demand. The environment names it until `close`."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        """Prepare a cluster with these arguments, or raise their TypeError or ValueError."""
        self._lock = threading.RLock()
        self._is_started = False
        self._failure: KitError | None = None
        with ExitStack() as cleanup:
            cleanup.callback(environment.use())
            try:
                self._cluster = Cluster(**options)
                cleanup.callback(self._cluster.close)
                self._cluster.open()
                self._url = read_url(self._cluster.url)
            except KitError as error:
                self._failure = error  # Tests that need no cluster can still run.
            else:
                self._set_environment()
                observers.of_clients.append(self._on_client)
                cleanup.callback(observers.of_clients.remove, self._on_client)
            self.close = cleanup.pop_all().close

    def started(self) -> Cluster:
        """Return the cluster, and start it the first time. Raise KitError if it cannot start."""
        with self._lock:
            if not (self._is_started or self._failure):
                self._set_environment()
                try:
                    self._cluster.start()
                    self._cluster.wait_linked()
                except KitError as error:
                    self._failure = error
                self._is_started = True
        if self._failure is not None:
            raise KitError(f"the shared cluster could not start: {self._failure}")
        return self._cluster

    def for_next_test(self) -> Cluster:
        """Return the cluster healthy and empty, and make the environment name it again."""
        self.started().reset()
        self._set_environment()
        return self._cluster

    def _set_environment(self) -> None:
        environment.use(certs=self._url.tls, url=self._cluster.url)

    def _on_client(self, seeds: tuple[str, ...]) -> None:
        if seeds == self._url.seeds:
            self.started()
