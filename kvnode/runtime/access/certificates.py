"""The certificate that a running node uses, and the authorities that it trusts.

The files are read again when they change, so a renewal needs no restart. A node starts only with
files that pass kvnode.runtime.access.certificate_checks. Later files that fail the checks raise an
alarm, and the previous ones stay in use. The node's port, its HTTP port and its outgoing
connections switch together, and open connections are not affected.
See docs/operate/certificates.md.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from kvnode.runtime.settings.toml import ServeError
from kvproto.transport.tls import (
    NODE_URI,
    TLS,
    USER_URI,
    Reloadable,
    client_context,
    load,
    node_files,
    stamps,
)

log = logging.getLogger(__name__)

SOON = timedelta(days=30)
"""From this long before a certificate or its authority expires, a daily alarm is logged."""
_POLL_S = 5.0
_REPEAT_ALARM_S = 86_400.0
_RENEW = "run `kvnode certs` where ca.key is, or ask your own CA, and copy the files here"
_ROTATE = "rotate the certificate authority as docs/operate/certificates.md describes"


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The TLS contexts and expiry dates that were built from one version of the certificate
    files.
    """

    streams: ssl.SSLContext
    pages: ssl.SSLContext
    client: ssl.SSLContext
    expires: datetime
    authority_expires: datetime
    covers_host: bool


class Certificates:
    """The TLS contexts of a node. Any thread may call the methods.

    Args:
        folder: The directory with ca.crt and the node's certificate and key.
        node: The node's id.
        host: The host of the node's address. A warning is logged if the certificate lacks it.

    Raises:
        ServeError: Other nodes would not accept the certificate.
    """

    def __init__(self, folder: Path, node: str, host: str | None = None) -> None:
        self._node, self._host = node, host
        self._files = node_files(folder, node)
        self._lock = threading.Lock()
        self._fresh = Reloadable(self._load, self._files, self._on_fault)
        self._fault = ""
        """The error that keeps the certificate files on disk from being used; empty if they are in
        use.
        """
        self._announced: _Loaded | None = None
        self._alarmed_at: dict[str, float] = {}
        self.as_client = TLS(*self._files)
        """The credentials for connections that the node opens."""
        self.as_client.context = lambda: self._current().client
        try:
            self._current()
        except (OSError, ValueError) as error:
            raise ServeError(f"{error}: {_RENEW}") from error

    def for_streams(self) -> ssl.SSLContext:
        """Return the context for a new connection to the node's port."""
        return self._current().streams

    def for_pages(self) -> ssl.SSLContext:
        """Return the context for a new connection to the HTTP port."""
        return self._current().pages

    def seconds_left(self) -> float:
        """Return the seconds until the certificate in use expires; negative if it has expired."""
        return _seconds_until(self._current().expires)

    def metrics(self) -> Iterator[tuple[str, str, str, float]]:
        """Yield the type, name, help text and value of each metric."""
        loaded = self._current()
        for name, text, value in (
            (
                "certificate_seconds_left",
                "Seconds until the certificate in use expires.",
                _seconds_until(loaded.expires),
            ),
            (
                "authority_seconds_left",
                (
                    "Seconds until the first CA certificate in the chain of this node's "
                    "certificate expires."
                ),
                _seconds_until(loaded.authority_expires),
            ),
            (
                "certificate_reload_failed",
                "1 while the certificate files are unusable and the previous ones stay in use.",
                float(bool(self._fault)),
            ),
        ):
            yield "gauge", name, text, value

    async def watch(self) -> None:
        """Poll for as long as the node runs, so that an idle node also notices new files."""
        while True:
            self.poll(asyncio.get_running_loop().time())
            await asyncio.sleep(_POLL_S)

    def poll(self, now: float) -> None:
        """Reload changed files, and log the expiry alarms that are due at monotonic time `now`."""
        with self._lock:
            # Retry unchanged files too: a not-yet-valid certificate becomes valid with time.
            if self._fault:
                self._fresh.invalidate()
            loaded = self._fresh()
            if loaded is not self._announced:
                self._announce(loaded)
            for what, file, ends, advice in (
                ("certificate", self._files[1], loaded.expires, _RENEW),
                ("authority", self._files[0], loaded.authority_expires, _ROTATE),
            ):
                left_s = _seconds_until(ends)
                event = f"{what}_{'has_expired' if left_s < 0 else 'ends_soon'}"
                last = self._alarmed_at.get(event, -_REPEAT_ALARM_S)
                if left_s <= SOON.total_seconds() and now - last >= _REPEAT_ALARM_S:
                    self._alarmed_at[event] = now
                    days = round(left_s / 86_400)
                    self._alarm(f"{event} file={file} ends={ends:%Y-%m-%d} days={days} do={advice}")

    def _current(self) -> _Loaded:
        with self._lock:
            return self._fresh()

    def _load(self) -> _Loaded:
        # The import is slow, and only a node that uses TLS needs it.
        from kvnode.runtime.access import certificate_checks as checks  # noqa: PLC0415

        files = self._files
        before = stamps(files)
        expiry = checks.check(files, NODE_URI + self._node)
        loaded = _Loaded(
            _server_context(files, "h2"),
            _server_context(files, "http/1.1"),
            client_context(files),
            expiry.certificate,
            expiry.authority,
            covers_host=self._host is None or checks.covers(files, self._host),
        )
        # The files changed after the check, so the contexts may hold unchecked ones.
        if stamps(files) != before:
            raise ValueError(f"the files in {files[1].parent} changed while they were read")
        self._fault = ""
        return loaded

    def _announce(self, loaded: _Loaded) -> None:
        """Log that new certificate files are in use.

        `_load` cannot do this, because it first runs before logging is set up.
        """
        self._announced = loaded
        log.info(
            "certificate_loaded file=%s ends=%s authority_ends=%s",
            self._files[1], f"{loaded.expires:%Y-%m-%d}", f"{loaded.authority_expires:%Y-%m-%d}",
        )  # fmt: skip
        if not loaded.covers_host:
            log.warning(
                "certificate_lacks_address file=%s host=%s: clients that dial it will refuse it",
                self._files[1], self._host,
            )  # fmt: skip

    def _on_fault(self, error: Exception) -> None:
        if str(error) != self._fault:
            self._fault = str(error)
            self._alarm(
                f"certificate_unusable why={error}: the previous files stay in use, but this node "
                "could not start with the new ones"
            )

    def _alarm(self, text: str) -> None:
        log.error("alarm %s", text)


def _server_context(files: Sequence[Path], protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load(context, files)
    context.verify_mode = ssl.CERT_OPTIONAL  # A client without a certificate may have a password.
    context.set_alpn_protocols([protocol])
    # A session ticket would let a client back in after its certificate has expired.
    context.num_tickets = 0
    context.options |= ssl.OP_NO_TICKET
    return context


def _seconds_until(moment: datetime) -> float:
    return (moment - datetime.now(UTC)).total_seconds()


def identities(certificate: Mapping[str, Any] | None) -> set[str]:
    """Return the URIs of the nodes and users that a certificate names."""
    names = (certificate or {}).get("subjectAltName", ())
    return {uri for kind, uri in names if kind == "URI" and uri.startswith((NODE_URI, USER_URI))}


def holder_of(certificate: Mapping[str, Any] | None) -> tuple[str, str]:
    """Return the node id and the user name of a certificate, of which at most one is set.

    Both are empty unless the certificate has exactly one identity.
    """
    found = identities(certificate)
    uri = found.pop() if len(found) == 1 else ""
    if uri.startswith(NODE_URI):
        return uri.removeprefix(NODE_URI), ""
    return "", uri.removeprefix(USER_URI)
