"""What README.md shows, word for word, as somebody types it in a fresh clone, in that order.

Of what is printed, numbers may differ, and which nodes were the first to hold a write. Installing
is left out: the clone finds its environment made, as on the second day. So are the ports, which may
be somebody else's here.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvnode.cli.cluster.local import LocalCluster
from tests.support.nodes import free_base
from tests.support.scale import is_soak

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(r"^```(console|python)\n(.*?)^```", re.MULTILINE | re.DOTALL)
UP = "python3 dev.py up"
THE_SUITE = "python3 dev.py test"
"""Which runs this very test."""
_END = "--- that was it"
_NEVER_CLONED = shutil.ignore_patterns(".*", "__pycache__", "bench", "docs")


def shown() -> Iterator[tuple[str, str]]:
    """Yield what is typed, with what is printed then; a program of Python is typed as a whole."""
    for kind, text in BLOCK.findall((ROOT / "README.md").read_text()):
        if kind == "python":
            yield f"python - <<'EOF'\n{text}EOF", ""
            continue
        for one in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
            typed, _, printed = one.partition("\n")
            yield typed, printed


def told(printed: str) -> list[str]:
    """Return lines as far as they are the same each time; jobs in the background come as ready.

    Where there is no terminal, lines of progress stand for the bar that a person sees pass.
    """
    progress = r"^(\w+ [\d,]+ of [\d,]+ files|[\d,]+ cop(y|ies) left to move).*$"
    printed = re.sub(progress, "", printed, flags=re.MULTILINE)
    text = re.sub(r" on n\d(, n\d)*", " on some", printed)
    text = re.sub(r"(?<!\bn)\d[\d,.]*( (B|kB|MB|GB|ms|s|min \d+ s)\b)?", "#", text)
    return sorted(" ".join(line.split()) for line in text.splitlines() if line)


@pytest.fixture(scope="module")
def base() -> int:
    return free_base(5)


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory, base: int) -> Path:
    """Give a copy of this tree, with an environment such as dev.py makes."""
    made = tmp_path_factory.mktemp("readme") / "kvnode"
    shutil.copytree(ROOT, made, ignore=_NEVER_CLONED)
    config = made / "cluster.toml"
    config.write_text(moved(config.read_text(), base))
    venv.create(made / ".venv", symlinks=True)
    packages = next((made / ".venv").glob("lib/python*/site-packages"))
    paths = (made, made / "client", made / "proto", sysconfig.get_path("purelib"))
    (packages / "clone.pth").write_text("".join(f"{path}\n" for path in paths))
    command = made / ".venv" / "bin" / "kvnode"
    command.write_text(
        f"#!{made}/.venv/bin/python\n"
        "import sys\nfrom kvnode.cli.main import main\nsys.exit(main())\n"
    )
    command.chmod(0o755)
    stamp = "import dev; (dev.VENV / 'kvnode-stamp').write_text(dev.stamp_of('run'))"
    subprocess.run([_python(), "-c", stamp], cwd=made, check=True)
    return made


def moved(text: str, base: int) -> str:
    """Return a text with the nodes' usual ports replaced by free ones.

    Outside a soak, the two largest parts of Python's library are left out, which only some
    installations have: its own tests and a static library.
    """
    if not is_soak():
        text = text.replace("'__pycache__'", "'__pycache__', 'config-*', 'test'")
    return re.sub(r"127\.0\.0\.1:700(\d)", lambda m: f"127.0.0.1:{base + int(m[1]) - 1}", text)


def _python() -> str:
    return str(Path(sys.executable).resolve())


class Terminal:
    """A shell in which one thing is typed after another."""

    def __init__(self, folder: Path) -> None:
        home = folder.parent / "bin"
        home.mkdir(exist_ok=True)
        with suppress(FileExistsError):
            (home / "python3").symlink_to(_python())
        kept = {name: os.environ[name] for name in ("HOME", "LANG", "TMPDIR") if name in os.environ}
        self.process = subprocess.Popen(
            ["bash", "--norc"],
            cwd=folder,
            env=kept | {"PATH": f"{home}:/usr/local/bin:/usr/bin:/bin"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def type(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def until(self, end: str) -> str:
        """Return what is printed before a line that has this in it."""
        assert self.process.stdout is not None
        said = ""
        for line in self.process.stdout:
            if end in line:
                return said
            said += line
        raise AssertionError(said)

    def answer(self, line: str) -> str:
        """Type a line; return what it and its jobs in the background print."""
        self.type(f"{line}\nwait; echo; echo '{_END}'")  # a value in a pipe ends without a newline
        return self.until(_END)

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()


def test_what_the_readme_shows_happens_as_it_is_typed(clone: Path, base: int) -> None:
    first, second = Terminal(clone), Terminal(clone)
    typed = [one for one, _ in shown()]
    assert any(one.startswith(UP) for one in typed)
    assert len(typed) > 15
    try:
        for line, printed in shown():
            if line.startswith(UP):
                first.type(f"exec {line}")
                first.until("Ctrl-C")
            elif not line.startswith(THE_SUITE):
                assert told(second.answer(moved(line, base))) == told(printed), line
        first.process.send_signal(signal.SIGINT)
        assert first.process.wait(30) == 130
    finally:
        with suppress(Exception):
            LocalCluster.open(clone / ".kvnode").stop(timeout_s=5)
        first.close()
        second.close()
