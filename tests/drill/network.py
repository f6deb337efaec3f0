"""A private network with a namespace for each machine, a caching DNS server and a proxy.

The calling process must run under `ISOLATED`. Nothing here can then reach the real network, change
the real machine or outlive that process.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.processes.nodes import until

ISOLATED = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
PROGRAMS = ("unshare", "nsenter", "ip", "dnsmasq", "haproxy")
SUBNETS = ("198.18.1", "198.18.2", "198.18.3")
GATEWAY = f"{SUBNETS[0]}.1"
"""The address of the calling process, the DNS cache and the proxy."""
PROXY_NAME, PROXY_PORT = "proxy.kv.test", 6379

_DNSMASQ = (
    "dnsmasq", "--no-daemon", "--conf-file=", "--no-resolv", "--no-hosts", "--bind-interfaces",
)  # fmt: skip
_PROXY = """
global
    maxconn 100
defaults
    mode tcp
    retries 0
    timeout connect 1s
    timeout check 5s
    timeout client 70s
    timeout server 70s
resolvers dns
    nameserver cache {gateway}:53
frontend clients
    bind {gateway}:{port}
    use_backend ready if {{ nbsrv(available) eq 0 }}
    default_backend available
"""
_BACKEND = """
backend {probe}
    option httpchk GET /{probe}
    default-server check port 8001 inter 1s fall 2 rise 1 on-marked-down shutdown-sessions {tls}
    default-server resolvers dns resolve-prefer ipv4 init-addr none
"""


def _run(line: str) -> None:
    subprocess.run(line.split(), check=True)


class Network:
    """The machines and their names, which the DNS cache keeps for `dns_cache_s` seconds."""

    def __init__(self, directory: Path, dns_cache_s: int) -> None:
        assert os.getpid() == 1, "the drill must run in namespaces of its own"
        self.directory = directory
        self.addresses: dict[str, str] = {}
        self._last_host = 1
        (resolver := directory / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
        subprocess.run(["mount", "--bind", resolver, "/etc/resolv.conf"], check=True)
        _run("ip link set lo up")
        # Without an address of its own, the bridge would change it along with its ports.
        _run("ip link add switch address 02:00:00:00:00:01 up type bridge")
        for subnet in SUBNETS:
            _run(f"ip address add {subnet}.1/24 dev switch")
        self._namespaces: dict[str, subprocess.Popen] = {}
        self._write_names()
        self._zone = self.spawn(
            "zone", *_DNSMASQ, "--listen-address=127.0.0.1", "--port=5353", "--local=/#/",
            f"--addn-hosts={directory / 'hosts'}", f"--local-ttl={dns_cache_s}",
        )  # fmt: skip
        self.spawn("cache", *_DNSMASQ, f"--listen-address={GATEWAY}", "--server=127.0.0.1#5353")
        until(lambda: "read " in (directory / "zone.log").read_text(), what="starting DNS")

    def spawn(self, name: str, *command: object, **options) -> subprocess.Popen:
        """Start a program, on the machine `name` if there is one, and log to `name`.log."""
        words = [*self._enter(name).split(), *command] if name in self.addresses else command
        with (self.directory / f"{name}.log").open("a") as log:
            return subprocess.Popen(
                [*map(str, words)], stdout=log, stderr=log, start_new_session=True, **options
            )

    def new_machine(self, name: str, subnet: str) -> None:
        """Give a name to a new machine. Its former address drops all packets from now on."""
        if (old := self._namespaces.get(name)) is not None:
            _run(f"ip link delete to-{name}")
            old.communicate()
        self._last_host += 1
        self.addresses[name] = address = f"{subnet}.{self._last_host}"
        self._namespaces[name] = holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo; cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        holder.stdout.readline()
        _run(f"ip link add to-{name} up master switch type veth peer name eth0 netns {holder.pid}")
        steps = ("link set lo up", "link set eth0 up", f"address add {address}/24 dev eth0")
        for step in (*steps, f"route add default via {subnet}.1"):
            _run(f"{self._enter(name)} ip {step}")
        self._write_names()
        self._zone.send_signal(signal.SIGHUP)

    @contextmanager
    def cut_off(self, name: str) -> Iterator[None]:
        """Drop a machine's packets to the other machines. The proxy and DNS still reach it."""
        others = [address for other, address in self.addresses.items() if other != name]
        for address in others:
            _run(f"{self._enter(name)} ip route add blackhole {address}")
        yield
        for address in others:
            _run(f"{self._enter(name)} ip route delete blackhole {address}")

    def start_proxy(self, authority: Path | None) -> None:
        """Start HAProxy in front of all machines, as docs/operate/deployment.md advises."""
        tls = f"check-ssl ca-file {authority}" if authority else ""
        text = _PROXY.format(gateway=GATEWAY, port=PROXY_PORT)
        for probe in ("available", "ready"):
            text += _BACKEND.format(probe=probe, tls=tls)
            text += "".join(f"    server {name} {name}.kv.test:7001\n" for name in self.addresses)
        (config := self.directory / "haproxy.cfg").write_text(text)
        self.spawn("haproxy", "haproxy", "-db", "-f", config)

    def _enter(self, name: str) -> str:
        return f"nsenter --net --target {self._namespaces[name].pid}"

    def _write_names(self) -> None:
        names = [f"{address} {name}.kv.test\n" for name, address in self.addresses.items()]
        (new := self.directory / "hosts.new").write_text(
            f"{GATEWAY} {PROXY_NAME}\n{''.join(names)}"
        )
        new.replace(self.directory / "hosts")
