#!/usr/bin/env python3
"""Everything a fresh clone needs, with nothing but Python: `python3 dev.py VERB`.

What it decides: where the environment lives (.venv), when it is current (a stamp over the lock
files, pyproject.toml, the interpreter and this folder's path), and what "the tests" are.
Laws: only hash-checked wheels named in a lock file are installed; a check that fails stops the
run; a good `test` ends with pytest's summary line. Its test file is tests/unit/test_dev.py.
It leaves out what people run every day: that is the kvnode command.
"""

from __future__ import annotations  # an older Python must get as far as take_fitting_python

import fcntl
import hashlib
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from sysconfig import get_config_var

PYTHON = Path(sys.executable).resolve()
"""The interpreter behind any environment that this runs in: .venv cannot be made from itself."""
ROOT = Path(__file__).resolve().parent
VENV = ROOT / ".venv"
BIN = VENV / "bin"
LOCKS = {"run": ROOT / "requirements.lock", "dev": ROOT / "requirements-dev.lock"}
UV = "uv==0.13.9"
COMPILE = ("-m", "compileall", "-qq", "-j", "0", "-x", "/(mypyc?|pygments/lexers|setuptools)/")
"""What it leaves out is half of all, of which next to nothing is ever imported as Python."""
OLDEST, NEWEST = (3, 11), (3, 14)
"""Versions of Python. rocksdict and grpcio have wheels for no newer one."""

CHECKS = (
    ("lint", "ruff", "check", "."),
    ("format", "ruff", "format", "--check", "."),
    ("imports", "lint-imports"),
    ("generated code", "python", "proto/generate.py", "--check"),
    ("generated sync client", "python", "client/generate_sync.py", "--check"),
    ("generated reference pages", "python", "docs/generate.py", "--check"),
    ("types", "mypy"),
)
"""What runs before pytest, quickest first."""

CLUSTERS = "tests/cluster"
"""Tests of real clusters. Their nodes need the processors, so these run alone, in one process."""
PYTEST = ("python", "-m", "pytest")
PARALLEL = ("--numprocesses", "auto", "--maxprocesses", "8", "--dist", "worksteal")
NO_TESTS = 5
"""The exit status of pytest when its arguments select nothing."""
TIERS = {"--quick": ("-m", "not slow"), "--slow": ("-m", "slow"), "--all": ()}
"""The options of `dev.py test`, each with the pytest arguments that select its tests."""


def fits() -> bool:
    """Tell whether this interpreter will do: all that the lock files name is built for it."""
    is_usual = sys.implementation.name == "cpython" and not get_config_var("Py_GIL_DISABLED")
    return is_usual and OLDEST <= sys.version_info[:2] <= NEWEST


def would_fit(other: str) -> bool:
    """Tell whether an interpreter is there (a launcher may be there without it) and will do."""
    ask = [other, "-c", "import dev, sys; sys.exit(not dev.fits())"]
    return subprocess.run(ask, cwd=ROOT, stderr=subprocess.DEVNULL).returncode == 0


def take_fitting_python(argv: list[str]) -> None:
    """Go on with another interpreter of this machine if this one will not do."""
    if fits():
        return
    version = re.split("[(|]", sys.version)[0].strip()  # with "free-threading build", if it is one
    this = f"{sys.executable} is {sys.implementation.name} {version}"
    for minor in range(NEWEST[1], OLDEST[1] - 1, -1):
        other = shutil.which(f"python3.{minor}")
        if other and would_fit(other):
            print(f"-- {this}: going on with {other}", flush=True)
            os.execv(other, [other, __file__, *argv])
    sys.exit(
        f"kvnode needs CPython 3.{OLDEST[1]} to 3.{NEWEST[1]}, and {this}. "
        f"Install one of these beside it, such that python3.{NEWEST[1]} is found, and try again"
    )


def stamp_of(kind: str) -> str:
    """Return what a current environment of `kind` was built from."""
    digest = hashlib.sha256(f"{sys.version_info[:3]} {PYTHON} {ROOT}\n".encode())
    for path in (LOCKS[kind], ROOT / "pyproject.toml", *sorted(ROOT.glob("kvnode/**/*.c"))):
        digest.update(path.read_bytes())
    return f"{kind} {digest.hexdigest()}"


def is_current(kind: str) -> bool:
    """Tell whether .venv holds `kind`; the dev environment holds all of the run one."""
    stamp = VENV / "kvnode-stamp"
    return stamp.exists() and stamp.read_text() in (stamp_of(kind), stamp_of("dev"))


def setup(kind: str) -> None:
    """Make .venv hold exactly the lock file of `kind` and this project; do nothing if it does."""
    with open(__file__) as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)  # two terminals may begin at once
        if not is_current(kind):
            with step(f"setting up .venv from {LOCKS[kind].name}"):
                if not is_current("run"):  # else nodes may live on it, and the tools only add to it
                    make_venv()
                install(kind)
            (VENV / "kvnode-stamp").write_text(stamp_of(kind))


def make_venv() -> None:
    """Create .venv anew: an environment of another Python or place cannot be mended."""
    if importlib.util.find_spec("ensurepip") is None:
        advice = "on Debian or Ubuntu: apt-get install python3-venv"
        sys.exit(f"{PYTHON} lacks ensurepip, without which it makes no environments; {advice}")
    run(str(PYTHON), "-m", "venv", "--clear", str(VENV))


def install(kind: str) -> None:
    """Install the locked wheels, then this project in place, asking no index for anything else."""
    pip = ("-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-deps")
    locked = ("--require-hashes", "--only-binary", ":all:", "--requirement", str(LOCKS[kind]))
    run("python", *pip, "--no-compile", *locked)
    # On all processors, as pip would on one; what does not compile is not imported either.
    subprocess.run([BIN / "python", *COMPILE, VENV / "lib"])
    run("python", *pip, "--no-index", "--no-build-isolation", "--editable", str(ROOT))


class step:  # noqa: N801 - reads as a statement
    """Names what is being done, and says how long it took."""

    def __init__(self, name: str) -> None:
        self.name, self.began = name, time.monotonic()
        print(f"-- {name}", flush=True)  # other processes write here next

    def __enter__(self) -> None: ...

    def __exit__(self, kind: object, *rest: object) -> None:
        verdict = "ok" if kind is None else "failed"
        print(f"-- {self.name}: {verdict}, {time.monotonic() - self.began:.1f} s", flush=True)


def run(tool: str, *args: str) -> None:
    """Run a tool of .venv (or at an absolute path) here; exit with its status unless it is 0."""
    status = subprocess.run([BIN / tool, *args], cwd=ROOT, stdin=subprocess.DEVNULL).returncode
    if status != 0:
        print(f"dev.py: exit status {status} from: {tool} {' '.join(args)}", file=sys.stderr)
        sys.exit(status if status > 0 else 1)


def become(tool: str, *args: str) -> None:
    """Turn this process into a tool of .venv, so that signals and the exit status are its own."""
    os.execv(BIN / tool, [str(BIN / tool), *args])


def up(args: list[str]) -> None:
    """Start a local cluster: kvnode up ARGS."""
    setup("run")
    become("kvnode", "up", *args)


def check() -> None:
    """Run what is quicker than a test."""
    for name, *command in CHECKS:
        with step(name):
            run(*command)


def test(args: list[str]) -> None:
    """Run the checks and the quick tests; --slow: only the rest; --all: both; ARGS: pytest ARGS."""
    setup("dev")
    os.chdir(ROOT)
    # Hundreds of nodes start: without bytecode each compiles itself, a third of what a start costs.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    tier, *rest = args or ["--quick"]
    if tier != "--slow":
        check()
    if tier in TIERS:
        sys.exit(test_tier(*TIERS[tier], *rest))
    else:
        become(*PYTEST, *args)


def test_tier(*selection: str) -> int | str:
    """Run the selected cluster tests, then all other selected tests, even if the first part fails.

    Returns:
        0, or a message that names the parts that failed.
    """
    parts = {
        "tests of real clusters": (CLUSTERS,),
        "other tests": (*PARALLEL, f"--ignore={CLUSTERS}"),
    }
    statuses = {}
    for name, where in parts.items():
        print(f"-- {name}", flush=True)
        command = [str(BIN / PYTEST[0]), *PYTEST[1:], *selection, *where]
        statuses[name] = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL).returncode
    if all(status == NO_TESTS for status in statuses.values()):
        return "dev.py: no test was selected"
    failed = [name for name, status in statuses.items() if status not in (0, NO_TESTS)]
    return f"dev.py: {' and '.join(failed)} failed; see above" if failed else 0


def prepare(args: list[str]) -> None:
    """Set up .venv and nothing else; --run: without the tools for development."""
    setup("run" if args == ["--run"] else "dev")


def tidy(args: list[str]) -> None:
    """Mend what ruff can mend, and format everything."""
    setup("dev")
    run("ruff", "check", "--fix", *args, ".")
    run("ruff", "format", *args, ".")


def proto(args: list[str]) -> None:
    """Generate the protobuf code anew."""
    setup("dev")
    become("python", str(ROOT / "proto/generate.py"), *args)


def generate(args: list[str]) -> None:
    """Regenerate the sync client from the async client."""
    setup("dev")
    become("python", str(ROOT / "client/generate_sync.py"), *args)


def docs(args: list[str]) -> None:
    """Regenerate the reference pages in docs/reference from the source."""
    setup("dev")
    become("python", str(ROOT / "docs/generate.py"), *args)


def soak(args: list[str]) -> None:
    """Run the long randomised tests: python -m tests.soak ARGS."""
    setup("dev")
    become("python", "-m", "tests.soak", *args)


def lock(args: list[str]) -> None:
    """Renew the lock files from pyproject.toml; --upgrade: take newer releases."""
    setup("dev")
    run("python", "-m", "pip", "install", "--quiet", UV)
    compile_ = ("pip", "compile", "--quiet", "pyproject.toml", "--universal", "--no-annotate")
    exact = ("--python-version", "3.11", "--generate-hashes")
    head = ("--custom-compile-command", "python3 dev.py lock [--upgrade]")
    run("uv", *compile_, *exact, *head, *args, "--group", "build", "-o", LOCKS["run"].name)
    # What is tested is what runs: the first file constrains the second.
    same = ("--constraint", LOCKS["run"].name)
    run("uv", *compile_, *exact, *head, *args, *same, "--group", "dev", "-o", LOCKS["dev"].name)


VERBS = {
    "up": up,
    "test": test,
    "setup": prepare,
    "format": tidy,
    "proto": proto,
    "generate": generate,
    "docs": docs,
    "soak": soak,
    "lock": lock,
}


def usage() -> str:
    """Return one line per verb."""
    lines = [f"  {name:<8} {action.__doc__}" for name, action in VERBS.items()]
    return "\n".join(["usage: python3 dev.py VERB [ARGS]", *lines])


def main(argv: list[str]) -> None:
    """Do what `argv` says."""
    take_fitting_python(argv)
    verb, *args = argv or ["--help"]
    if verb in VERBS:
        VERBS[verb](args)
    elif verb in ("-h", "--help"):
        print(usage())
    else:
        print(f"dev.py: no such verb: {verb}\n{usage()}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main(sys.argv[1:])
