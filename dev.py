#!/usr/bin/env python3
"""Sets up a fresh clone and runs development tasks, using only Python: `python3 dev.py VERB`.

The environment lives in .venv. It is rebuilt when the lock file, pyproject.toml, the interpreter
or the path of this directory change. Dependencies are installed only as hash-checked wheels from a
lock file. A failed static check stops the run before the tests.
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
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from sysconfig import get_config_var

PYTHON = Path(sys.executable).resolve()
"""The base interpreter, because .venv cannot be recreated by its own Python."""
ROOT = Path(__file__).resolve().parent
VENV = ROOT / ".venv"
BIN = VENV / "bin"
LOCKS = {"run": ROOT / "requirements.lock", "dev": ROOT / "requirements-dev.lock"}
"""The first is for deployments. .venv always has the second, so pytest also works after `up`."""
UV = "uv==0.13.9"
COMPILE = ("-m", "compileall", "-qq", "-j", "0", "-x", "/(mypyc?|pygments/lexers|setuptools)/")
"""Paths that are not precompiled. They are half of all files, and are rarely imported."""
OLDEST, NEWEST = (3, 11), (3, 14)
"""The supported Python versions. rocksdict and grpcio have no wheels for newer ones."""

CHECKS = (
    ("types", "mypy"),
    ("lint", "ruff", "check", "."),
    ("format", "ruff", "format", "--check", "."),
    ("imports", "lint-imports"),
    ("generated code", "python", "proto/generate.py", "--check"),
    ("generated sync client", "python", "client/generate_sync.py", "--check"),
    ("generated reference pages", "python", "docs/generate.py", "--check"),
)
"""The static checks that run before pytest. The first takes longer than all the others."""

PYTEST = ("python", "-m", "pytest")
WORKERS = min(os.cpu_count() or 1, 8)
"""Each worker runs its own cluster. With more clusters than cores, nodes wait so long for a core
that they suspect each other under the default settings.
"""
PARALLEL = ("--numprocesses", str(WORKERS), "--dist", "loadfile", "--no-loadscope-reorder")
"""A file's tests stay on one worker, because they may share a cluster."""
DURATIONS = ("--durations", "15")
"""Each tier ends with a list of its slowest tests."""
SPARE_WORKER = ("--numprocesses", str(WORKERS + 1), "-p", "tests.support.spare_worker")
"""One more worker runs other tests while the clusters wait. The quick tier has too few clusters."""
TIERS = {
    "--quick": ("-m", "not slow"),
    "--slow": (*SPARE_WORKER, "-m", "slow and not long"),
    "--long": (*SPARE_WORKER, "-m", "long"),
    "--all": SPARE_WORKER,
}
"""The options of `dev.py test`, each with its own pytest arguments."""
OLD_DATA = ("-m", "", "tests/cluster/membership/test_old_data.py")
"""The pytest arguments that test the stored data of every release."""
COMPILE_TESTS = ("bytecode", *PYTEST, "--collect-only", "-qqq", *TIERS["--quick"])
"""Caches the tests' bytecode in a fresh clone, on a core that is idle while mypy runs."""


def fits() -> bool:
    """Return whether this interpreter has wheels for all locked dependencies."""
    is_usual = sys.implementation.name == "cpython" and not get_config_var("Py_GIL_DISABLED")
    return is_usual and OLDEST <= sys.version_info[:2] <= NEWEST


def would_fit(other: str) -> bool:
    """Return whether `other` runs and is supported. A launcher can exist without its
    interpreter.
    """
    ask = [other, "-c", "import dev, sys; sys.exit(not dev.fits())"]
    return subprocess.run(ask, cwd=ROOT, stderr=subprocess.DEVNULL).returncode == 0


def other_pythons() -> Iterator[str | None]:
    """Yield the installed interpreters that may be supported, and then one that uv installs."""
    for minor in range(NEWEST[1], OLDEST[1] - 1, -1):
        yield shutil.which(f"python3.{minor}")
    if uv := shutil.which("uv"):
        find = [uv, "python", "find", "--no-project", "--system", f"3.{NEWEST[1]}"]
        if subprocess.run(find, capture_output=True).returncode:
            subprocess.run([uv, "python", "install", "--no-bin", f"3.{NEWEST[1]}"])
        yield subprocess.run(find, capture_output=True, text=True).stdout.strip()


def take_fitting_python(argv: list[str]) -> None:
    """Switch to another interpreter if this one is not supported."""
    if fits():
        return
    version = re.split("[(|]", sys.version)[0].strip()  # with "free-threading build", if it is one
    this = f"{sys.executable} is {sys.implementation.name} {version}"
    for other in other_pythons():
        if other and would_fit(other):
            print(f"-- {this}: going on with {other}", flush=True)
            os.execv(other, [other, __file__, *argv])
    sys.exit(
        f"kvnode needs CPython 3.{OLDEST[1]} to 3.{NEWEST[1]}, and {this}. Newer versions lack "
        "rocksdict, the storage engine. Install uv (`pip install uv`, or your system's package), "
        f"with which this command gets Python 3.{NEWEST[1]} by itself, or install "
        f"python3.{NEWEST[1]} beside this one. Then try again"
    )


def stamp_of() -> str:
    """Return a fingerprint of the inputs of the environment."""
    digest = hashlib.sha256(f"{sys.version_info[:3]} {PYTHON} {ROOT}\n".encode())
    for path in (LOCKS["dev"], ROOT / "pyproject.toml"):
        digest.update(path.read_bytes())
    return digest.hexdigest()


def setup() -> None:
    """Install the locked dependencies and this project into .venv, unless it is up to date."""
    with open(__file__) as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)  # two terminals may run this at once
        stamp = VENV / "kvnode-stamp"
        if not stamp.exists() or stamp.read_text() != stamp_of():
            with step(f"setting up .venv from {LOCKS['dev'].name}"):
                make_venv()
                install()
            stamp.write_text(stamp_of())


def make_venv() -> None:
    """Recreate .venv. An environment from another interpreter or path cannot be repaired."""
    if importlib.util.find_spec("ensurepip") is None:
        advice = "on Debian or Ubuntu: apt-get install python3-venv"
        sys.exit(f"{PYTHON} lacks ensurepip, without which it makes no environments; {advice}")
    run(str(PYTHON), "-m", "venv", "--clear", str(VENV))


def install() -> None:
    """Install the locked wheels, then this project in editable mode. Nothing else is downloaded."""
    pip = ("-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-deps")
    locked = (*pip, "--no-compile", "--require-hashes", "--only-binary", ":all:", "--requirement")
    # The locked pip comes first, because it reads the index twice as fast as Python 3.11's own.
    if pin := re.search(r"^pip==.*(\n .*)+", LOCKS["dev"].read_text(), re.MULTILINE):
        (VENV / "pip.lock").write_text(pin[0])
        run("python", *locked, str(VENV / "pip.lock"))
    run("python", *locked, str(LOCKS["dev"]))
    # Compile on all cores; pip would use one. A file that fails to compile is never imported.
    subprocess.run([BIN / "python", *COMPILE, VENV / "lib"])
    run("python", *pip, "--no-index", "--no-build-isolation", "--editable", str(ROOT))


class step:  # noqa: N801 - reads as a statement
    """Prints the name of a step, and afterwards its duration."""

    def __init__(self, name: str) -> None:
        self.name, self.began = name, time.monotonic()
        print(f"-- {name}", flush=True)  # subprocesses write to the same output

    def __enter__(self) -> None: ...

    def __exit__(self, kind: object, *rest: object) -> None:
        verdict = "ok" if kind is None else "failed"
        print(f"-- {self.name}: {verdict}, {time.monotonic() - self.began:.1f} s", flush=True)


def run(tool: str, *args: str) -> None:
    """Run a tool from .venv, or one given by absolute path, and exit if it fails."""
    status = subprocess.run([BIN / tool, *args], cwd=ROOT, stdin=subprocess.DEVNULL).returncode
    if status != 0:
        print(f"dev.py: exit status {status} from: {tool} {' '.join(args)}", file=sys.stderr)
        sys.exit(status if status > 0 else 1)


def become(tool: str, *args: str) -> None:
    """Replace this process with a tool from .venv, so that it gets signals and sets the exit
    status.
    """
    os.execv(BIN / tool, [str(BIN / tool), *args])


def up(args: list[str]) -> None:
    """Start a local cluster: kvnode up ARGS."""
    setup()
    become("kvnode", "up", *args)


def run_check(check: tuple[str, ...]) -> subprocess.CompletedProcess[str]:
    """Run one static check, and capture its output."""
    _, tool, *args = check
    return subprocess.run([BIN / tool, *args], cwd=ROOT, input="", capture_output=True, text=True)


def check(args: list[str]) -> None:
    """Run only the static checks."""
    setup()
    failures = 0
    with ThreadPoolExecutor(2) as pool:
        # Only this thread prints, because the lines of concurrent prints can be interleaved.
        for (name, *_), done in zip(CHECKS, pool.map(run_check, CHECKS), strict=True):
            verdict = f"failed\n{done.stdout}{done.stderr}" if done.returncode else "ok"
            print(f"-- {name}: {verdict}", flush=True)
            failures += done.returncode != 0
    if failures:
        sys.exit(f"dev.py: {failures} of {len(CHECKS)} checks failed; see above")


def test(args: list[str]) -> None:
    """Run the checks and the quick tests; --slow, --long, --all: other tiers; ARGS: pytest ARGS."""
    setup()
    os.chdir(ROOT)
    # The tests start hundreds of nodes, and cached bytecode saves a third of each start.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    tier, *rest = args or ["--quick"]
    if tier not in ("--slow", "--long"):
        with ThreadPoolExecutor(1) as pool:
            if not (ROOT / "tests/__pycache__").exists():
                pool.submit(run_check, COMPILE_TESTS)  # The test run reports any error.
            check([])
    become(*PYTEST, *((*PARALLEL, *DURATIONS, *TIERS[tier], *rest) if tier in TIERS else args))


def prepare(args: list[str]) -> None:
    """Set up .venv only."""
    setup()


def tidy(args: list[str]) -> None:
    """Apply ruff's automatic fixes, and format the code."""
    setup()
    run("ruff", "check", "--fix", *args, ".")
    run("ruff", "format", *args, ".")


def proto(args: list[str]) -> None:
    """Regenerate the protobuf code."""
    setup()
    become("python", str(ROOT / "proto/generate.py"), *args)


def generate(args: list[str]) -> None:
    """Regenerate the sync client from the async client."""
    setup()
    become("python", str(ROOT / "client/generate_sync.py"), *args)


def docs(args: list[str]) -> None:
    """Regenerate the reference pages in docs/reference from the source."""
    setup()
    become("python", str(ROOT / "docs/generate.py"), *args)


def soak(args: list[str]) -> None:
    """Run the long randomised tests: python -m tests.soak ARGS."""
    setup()
    become("python", "-m", "tests.soak", *args)


def released(args: list[str]) -> None:
    """Open each release's data, run the latest's tests, compare calls; or: data, calls, ARGS."""
    setup()
    os.chdir(ROOT)
    if not args:
        run(*PYTEST, *OLD_DATA)
        run("python", "-m", "tests.released", *PARALLEL)
    if args[:1] == ["data"]:
        become(*PYTEST, *OLD_DATA, *args[1:])
    elif args[:1] in ([], ["calls"]):
        become("python", "-m", "tests.released.calls", *args[1:])
    else:
        become("python", "-m", "tests.released", *args)


def lock(args: list[str]) -> None:
    """Update the lock files from pyproject.toml; --upgrade: use newer releases."""
    setup()
    run("python", "-m", "pip", "install", "--quiet", UV)
    compile_ = ("pip", "compile", "--quiet", "pyproject.toml", "--universal", "--no-annotate")
    exact = ("--python-version", "3.11", "--generate-hashes")
    head = ("--custom-compile-command", "python3 dev.py lock [--upgrade]")
    run("uv", *compile_, *exact, *head, *args, "--group", "build", "-o", LOCKS["run"].name)
    # The first file constrains the second, so users run the versions that were tested.
    same = ("--constraint", LOCKS["run"].name)
    run("uv", *compile_, *exact, *head, *args, *same, "--group", "dev", "-o", LOCKS["dev"].name)


VERBS = {
    "up": up,
    "test": test,
    "check": check,
    "setup": prepare,
    "format": tidy,
    "proto": proto,
    "generate": generate,
    "docs": docs,
    "soak": soak,
    "released": released,
    "lock": lock,
}


def usage() -> str:
    """Return one line per verb."""
    lines = [f"  {name:<8} {action.__doc__}" for name, action in VERBS.items()]
    return "\n".join(["usage: python3 dev.py VERB [ARGS]", *lines])


def main(argv: list[str]) -> None:
    """Run the verb given in `argv`."""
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
