"""Where a node is, as people write it: the one reader for cluster.toml, flags and clients' seeds.

    127.0.0.1:7001    node1.example.org:7001    [::1]:7001

Laws: what changes nothing is no fault (blanks around it, `http://` or `tcp://` before it, a slash
behind it); what cannot be meant is refused, and the reason says what would be right.
Tests: tests/unit/test_address.py.
"""

from __future__ import annotations

from ipaddress import IPv6Address

PORT_MAX = 65_535
_PLAIN = ("http", "grpc", "tcp")
"""What may stand before an address, as in a URL, and says nothing new."""
_NEVER = set(" /@?#*,;")
"""Not in the name of a host."""


def read_address(text: str, port_max: int = PORT_MAX) -> str:
    """Return `host:port`. Raises: ValueError, with what is wrong."""
    scheme, mark, rest = text.strip().partition("://")
    if mark and scheme.lower() not in _PLAIN:
        raise ValueError(f"nodes do not speak {scheme}: write host:port")
    address = rest.removesuffix("/") if mark else scheme
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        if not _is_ipv6(host[1:-1]):
            raise ValueError(f'"{host[1:-1]}" in the brackets is no IPv6 address')
    elif ":" in host:
        raise ValueError(_unbracketed(host, address))
    elif not colon or not host.isprintable() or not host or set(host) & _NEVER:
        raise ValueError("write it as host:port")
    port = port.lstrip("0")  # so that six digits are always too many, whatever follows them
    if not (port.isascii() and port.isdigit() and int(port[:6]) <= port_max):
        raise ValueError(f"the port must be a whole number from 1 to {port_max}")
    return f"{host}:{port}"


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
