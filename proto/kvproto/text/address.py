"""Parses node addresses, for cluster.toml, command-line flags and client seeds alike.

    127.0.0.1:7001    node1.example.org:7001    [::1]:7001

Harmless additions are accepted: surrounding whitespace, or a scheme such as `http://` or `tcp://`
with an optional trailing slash. For anything else, the error shows the correct form.
"""

from __future__ import annotations

from ipaddress import IPv6Address

PORT_MAX = 65_535
_PLAIN = ("http", "grpc", "tcp")
"""URL schemes that are accepted before an address, and ignored."""
_NEVER = set(" /@?#*,;")
"""Characters that cannot occur in a host name."""


def read_address(text: str, port_max: int = PORT_MAX) -> str:
    """Return the address as `host:port`, or raise ValueError with the reason why it is invalid."""
    scheme, mark, rest = text.strip().partition("://")
    if mark and scheme.lower() not in _PLAIN:
        raise ValueError(f"the scheme {scheme} is not supported: write host:port")
    address = rest.removesuffix("/") if mark else scheme
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        if not _is_ipv6(host[1:-1]):
            raise ValueError(f'"{host[1:-1]}" in the brackets is not an IPv6 address')
    elif ":" in host:
        raise ValueError(_unbracketed(host, address))
    elif not colon or not host.isprintable() or not host or set(host) & _NEVER:
        raise ValueError("write it as host:port")
    # Once leading zeros are stripped, the first six digits suffice to check the port's range.
    port = port.lstrip("0")
    if not (port.isascii() and port.isdigit() and int(port[:6]) <= port_max):
        raise ValueError(f"the port must be a whole number from 1 to {port_max}")
    return f"{host}:{port}"


def split_address(address: str) -> tuple[str, int]:
    """Return the host of `host:port`, without any brackets, and the port."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def _unbracketed(host: str, address: str) -> str:
    if _is_ipv6(host):
        return f'an IPv6 address is written in brackets: "[{host}]:{address[len(host) + 1 :]}"'
    if _is_ipv6(address):
        return f'an IPv6 address is written in brackets: "[{address}]:7001"'
    return 'write it as host:port, an IPv6 host in brackets: "[::1]:7001"'


def _is_ipv6(host: str) -> bool:
    try:
        IPv6Address(host)
    except ValueError:
        return False
    return True
