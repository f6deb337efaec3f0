"""Calls a node of a secured test cluster as one user, with plain gRPC and HTTPS."""

from __future__ import annotations

import base64
import http.client
from collections.abc import Sequence
from typing import Any, NamedTuple

import grpc

import kvclient
from kvclient.testing import Cluster
from kvproto.formats import parts
from kvproto.transport.tls import TLS

PASSWORD = "a password"
TIMEOUT_S = 30.0
KV, CLUSTER = "/kvnode.v1.KV/", "/kvnode.v1.Cluster/"


class Reply(NamedTuple):
    """Everything that a call returned."""

    code: str
    messages: list[bytes]
    error: bytes = b""
    """The text and the trailing metadata of a failed call."""

    def parsed(self, kind: Any) -> Any:
        """Return the only message of a successful call."""
        assert self.code == "OK", self
        (message,) = self.messages
        return kind.FromString(message)


class Caller:
    """One user's connection to one node."""

    def __init__(self, cluster: Cluster, user: str, node: str = "n1") -> None:
        self._authority = cluster.directory / "certs" / "ca.crt"
        self._http_port = cluster.node(node).port + 1_000
        self._login = "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        credentials = grpc.ssl_channel_credentials(self._authority.read_bytes())
        own_connection = [("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.secure_channel(cluster.node(node).address, credentials, own_connection)

    def __enter__(self) -> Caller:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def call(self, path: str, *requests: Any, most: int | None = None) -> Reply:
        """Call a method of any kind, and return its replies: all, or the first `most`."""
        data = [request.SerializeToString() for request in requests]
        call = self._channel.stream_stream(path)(
            iter(data), timeout=TIMEOUT_S, metadata=[("authorization", self._login)]
        )
        messages: list[bytes] = []
        try:
            for message in call:
                messages.append(message)
                if len(messages) == most:
                    call.cancel()
                    break
        except grpc.RpcError as error:
            trailers: Sequence[Any] = [value for _, value in error.trailing_metadata() or ()]
            texts = [(error.details() or ""), *trailers]
            joined = b" ".join(each.encode() if isinstance(each, str) else each for each in texts)
            return Reply(error.code().name, messages, joined)
        return Reply("OK", messages)

    def page(self, path: str) -> tuple[int, bytes]:
        """Return the status and the body of an HTTP route."""
        context = TLS(self._authority).context()
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self._http_port, timeout=TIMEOUT_S, context=context
        )
        try:
            connection.request("GET", path, headers={"Authorization": self._login})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()


def client_of(cluster: Cluster, user: str, timeout: float = TIMEOUT_S) -> kvclient.Client:
    """Return a client that logs in as a user."""
    certs = cluster.directory / "certs"
    return kvclient.Client(cluster.seeds, tls=certs, user=user, password=PASSWORD, timeout=timeout)


def large_value(key: bytes, pieces: Sequence[bytes]) -> tuple[parts.Manifest, dict[bytes, bytes]]:
    """Return the manifest of a value with parts of equal length, and its records in write order."""
    value = b"".join(pieces)
    name = parts.digest(value).digest()
    manifest = parts.Manifest(size=len(value), part_bytes=len(pieces[0]), name=name)
    records = {manifest.card(key): parts.Card(count=len(pieces), key=key).encoded()}
    records |= zip(manifest.keys(key), pieces, strict=True)
    return manifest, records | {key: manifest.encoded()}
