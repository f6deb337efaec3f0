"""The credentials that a client presents, from its arguments, its URL or the environment.

Arguments take precedence over the URL, and both over the environment. A password is only ever sent
over TLS. The files are read when the client is created, because no retry or other node can make up
for a missing file. See docs/operate/security.md.
"""

from __future__ import annotations

import copy
import os
from pathlib import Path
from typing import TypeAlias

from kvclient.errors import InvalidRequest
from kvproto.text.url import ClusterURL
from kvproto.transport.tls import ADMIN, TLS, usual

TLSOption: TypeAlias = TLS | str | Path | None


def make_tls(
    tls: TLSOption, user: str | None, password: str | None, url: ClusterURL | None = None
) -> TLS | None:
    """Return the credentials of a client, or None if it uses plaintext.

    Raises:
        InvalidRequest: The arguments contradict each other, or a file or the password is missing
            or unusable.
    """
    if url is not None:
        if url.tls and (tls, user, password, url.user, url.password) == (None,) * 5:
            # The URL replaces only KVNODE_CERTS.
            user = os.environ.get("KVNODE_USER") or None
            password = os.environ.get("KVNODE_PASSWORD") or None
        tls = url.tls if tls is None else tls
        user = url.user if user is None else user
        password = url.password_of(user) if password is None else password
    chosen = _choose(tls, user, password)
    if chosen is not None:
        try:
            chosen.context()
        except (OSError, ValueError) as error:
            raise InvalidRequest(str(error)) from error
        # Copy the credentials, so that a password change affects only this client.
        if chosen.user is not None:
            return copy.copy(chosen)
    return chosen


def _choose(tls: TLSOption, user: str | None, password: str | None) -> TLS | None:
    if isinstance(tls, TLS):
        if user is not None or password is not None:
            raise InvalidRequest(
                "tls= already contains the credentials: omit user= and password=, also in the URL"
            )
        return tls
    if tls is None and user is None and password is None:
        return usual()
    folder = tls or os.environ.get("KVNODE_CERTS")
    if not folder:
        raise InvalidRequest(
            "authentication requires TLS: pass the certificate directory as tls=, or set "
            "KVNODE_CERTS"
        )
    if password == "":
        raise InvalidRequest(f"the password of user {user or ADMIN} is empty")
    return TLS.of(folder, user, password)
