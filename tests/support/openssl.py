"""A certificate authority created with the `openssl` commands in docs/operate/certificates.md."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

PAGE = Path(__file__).resolve().parents[2] / "docs/operate/certificates.md"
needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")


class OwnAuthority:
    """A root CA and an intermediate CA, with RSA keys."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True)
        section = PAGE.read_text().partition("### With openssl\n")[2].partition("\n### ")[0]
        create, self._node, self._user = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
        self._run(create)
        self.ca = folder / "ca.crt"

    def node(self, name: str) -> tuple[Path, Path]:
        """Issue a certificate for a node on loopback; return it and its key."""
        self._run(self._node.replace("n1", name).replace("10.0.0.1", "127.0.0.1"))
        return self.folder / f"{name}.crt", self.folder / f"{name}.key"

    def admin(self) -> tuple[Path, Path]:
        """Issue a certificate for the administrator; return it and its key."""
        self._run(self._user)
        return self.folder / "admin.crt", self.folder / "admin.key"

    def _run(self, script: str) -> None:
        done = subprocess.run(
            ["bash", "-ec", script], cwd=self.folder, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr


def mount_secret(folder: Path, ca: bytes, certificate: bytes, key: bytes) -> None:
    """Write or update a TLS secret as the kubelet does: by swapping one symbolic link."""
    version = folder / f"..{os.urandom(4).hex()}"
    version.mkdir(parents=True)
    files = {"ca.crt": ca, "tls.crt": certificate, "tls.key": key}
    for name, content in files.items():
        (version / name).write_bytes(content)
    (folder / "..data_tmp").symlink_to(version.name)
    (folder / "..data_tmp").replace(folder / "..data")
    for name in files:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")
