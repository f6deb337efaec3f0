"""Types the commands of README.md and the tutorial into a fresh clone, and compares their output.

Numbers in the output may differ, and so may the names of the nodes that acknowledged a write first.
The clone gets a ready-made environment instead of installing one, and free ports instead of 7001
and up.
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
from tests.support.examples import examples, file_name, stated_values, with_ports
from tests.support.processes.nodes import free_base, without_progress
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
UP = "python3 dev.py up"
THE_SUITE = "python3 dev.py test"
"""This command is not typed, because it would run this test again."""
_SYSTEM_PATH = "/usr/local/bin:/usr/bin:/bin"
_END = "--- end of output"
_NEVER_CLONED = shutil.ignore_patterns(".*", "bench", "docs")


def commands(page: str) -> Iterator[tuple[str, str]]:
    """Yield each command of a page with its expected output.

    A Python program is one command. Its output is the values that its comments state. A program
    that the page gives a file name is only saved.
    """
    source = (ROOT / page).read_text()
    for example in examples(source):
        language, text, _, reason_not_run = example
        assert reason_not_run is None
        if name := file_name(source, example):
            yield f"cat > {name} <<'EOF'\n{text}EOF", ""
            continue
        if language == "python":
            yield f"python - <<'EOF'\n{text}EOF", "\n".join(stated_values(text).values())
            continue
        assert language == "console"
        for one in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
            typed, _, printed = one.partition("\n")
            yield typed, printed


def normalized(printed: str) -> list[str]:
    """Return the lines of an output without the parts that vary from run to run.

    The lines are sorted, because background jobs finish in any order. Progress lines are dropped:
    on a terminal they would be a progress bar.
    """
    progress = r"^(\w+ [\d,]+ of [\d,]+ files|[\d,]+ cop(y|ies) left to move).*$"
    printed = re.sub(progress, "", without_progress(printed), flags=re.MULTILINE)
    text = re.sub(r" on n\d(, n\d)*", " on some", printed)
    text = re.sub(r"(?<!\bn)\d[\d,.]*( (B|kB|MB|GB|ms|s|min \d+ s)\b)?", "#", text)
    return sorted(" ".join(line.split()) for line in text.splitlines() if line)


@pytest.fixture
def base() -> int:
    return free_base(7)


@pytest.fixture
def clone(tmp_path: Path, base: int) -> Path:
    """Return a copy of this tree with an environment like the one that dev.py creates."""
    made = tmp_path / "kvnode"
    shutil.copytree(ROOT, made, ignore=_NEVER_CLONED)
    config = made / "cluster.toml"
    config.write_text(adapted(config.read_text(), base))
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
    stamp = "import dev; (dev.VENV / 'kvnode-stamp').write_text(dev.stamp_of())"
    subprocess.run([_python(), "-c", stamp], cwd=made, check=True)
    return made


def adapted(text: str, base: int) -> str:
    """Return the text with the nodes' default ports replaced by free ones."""
    text = text.replace("redis-cli ", "redis-cli --no-raw ")  # as on a terminal
    return with_ports(text, base)


def _python() -> str:
    return str(Path(sys.executable).resolve())


class Terminal:
    """A shell that runs one command after another."""

    def __init__(self, folder: Path) -> None:
        home = folder.parent / "bin"
        home.mkdir(exist_ok=True)
        with suppress(FileExistsError):
            (home / "python3").symlink_to(_python())
        kept = {name: os.environ[name] for name in ("HOME", "LANG", "TMPDIR") if name in os.environ}
        self.process = subprocess.Popen(
            ["bash", "--norc"],
            cwd=folder,
            env=kept | {"PATH": f"{home}:{_SYSTEM_PATH}"},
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
        """Return the output up to the next line that contains `end`."""
        assert self.process.stdout is not None
        output = ""
        for line in self.process.stdout:
            if end in line:
                return output
            output += line
        raise AssertionError(output)

    def run(self, line: str) -> str:
        """Run a command, and return its output and that of its background jobs."""
        self.type(f"{line}\nwait; echo; echo '{_END}'")  # A piped value has no final newline.
        return self.until(_END)

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.mark.parametrize("page", long_except(["README.md", "docs/start/tutorial.md"], "README.md"))
def test_commands_print_what_the_page_shows(page: str, clone: Path, base: int) -> None:
    first, second = Terminal(clone), Terminal(clone)
    typed = [one for one, _ in commands(page)]
    assert any(one.startswith(UP) for one in typed)
    assert len(typed) > 15
    try:
        for line, printed in commands(page):
            if line.startswith(UP):
                first.type(f"exec {line}")
                first.until("Ctrl-C")
            elif line.startswith("redis-cli") and not shutil.which("redis-cli", path=_SYSTEM_PATH):
                continue  # The test must pass on a machine that has only Python.
            elif not line.startswith(THE_SUITE):
                assert normalized(second.run(adapted(line, base))) == normalized(printed), line
        first.process.send_signal(signal.SIGINT)
        assert first.process.wait(30) == 130
    finally:
        with suppress(Exception):
            LocalCluster.open(clone / ".kvnode").stop(timeout_s=5)
        first.close()
        second.close()
