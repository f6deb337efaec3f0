"""The client's own wheel (client/pyproject.toml), in an environment without the server.

The environment gets only the declared dependencies, linked from the one that runs the tests. Only
their oldest supported versions are downloaded.
"""

import importlib.metadata
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

import kvnode
from kvclient.testing import Cluster
from tests.support.tiers import long_except

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
DEPENDENCIES = {
    re.match(r"[\w-]+", requirement)[0]: requirement
    for requirement in tomllib.loads((ROOT / "client/pyproject.toml").read_text())["project"][
        "dependencies"
    ]
}


def build(kind, source, out):
    code = f"from hatchling import build; print(build.build_{kind}({str(out)!r}))"
    name = subprocess.check_output([sys.executable, "-c", code], cwd=source, text=True)
    return out / name.strip()


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    return build("wheel", ROOT / "client", tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def run_python(wheel, tmp_path_factory):
    """Install the wheel in a new environment, and return a function that runs code there."""
    home = tmp_path_factory.mktemp("environment")
    venv.create(home, symlinks=True)
    site = Path(sysconfig.get_path("purelib", "venv", {"base": home}))
    with zipfile.ZipFile(wheel) as files:
        files.extractall(site)
    for name in DEPENDENCIES:
        installed = importlib.metadata.distribution(name)
        for top in {file.parts[0] for file in installed.files} - {"..", "__pycache__"}:
            (site / top).symlink_to(installed.locate_file(top))

    def run(code):
        command = [home / "bin/python", "-I", "-c", code]
        return subprocess.run(
            command, env={"PATH": str(home / "bin")}, capture_output=True, text=True, check=False
        )

    return run


def test_the_client_wheel_is_pure_python_and_has_the_servers_version(wheel):
    assert wheel.name == f"kvclient-{kvnode.__version__}-py3-none-any.whl"


def test_the_source_archive_builds_the_same_wheel(wheel, tmp_path):
    archive = build("sdist", ROOT / "client", tmp_path)
    subprocess.run(["tar", "-xzf", archive], cwd=tmp_path, check=True)
    rebuilt = build("wheel", tmp_path / archive.name.removesuffix(".tar.gz"), tmp_path)
    with zipfile.ZipFile(wheel) as expected, zipfile.ZipFile(rebuilt) as actual:
        assert sorted(actual.namelist()) == sorted(expected.namelist())


def test_the_client_wheel_shares_no_path_with_the_servers_wheel(wheel):
    with zipfile.ZipFile(wheel) as files:
        names = set(files.namelist())
    assert {name.partition("/")[0] for name in names} == {
        "kvclient-packages",
        "kvclient.pth",
        f"kvclient-{kvnode.__version__}.dist-info",
    }
    assert {f"kvclient-packages/{each}/py.typed" for each in ("kvclient", "kvproto")} <= names


def test_the_client_alone_reports_the_servers_version(run_python):
    done = run_python("import kvclient; print(kvclient.__version__)")
    assert done.stdout.strip() == kvnode.__version__


def install_lower_bounds(target):
    pins = [each.partition(",")[0].replace(">=", "==") for each in DEPENDENCIES.values()]
    options = ["--no-cache-dir", "--no-compile", "--only-binary=:all:", "--retries=1"]
    command = [sys.executable, "-m", "pip", "install", *options, f"--target={target}", *pins]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"needs wheels of {pins} from a package index: {done.stderr[-200:]}")


@pytest.mark.parametrize("versions", long_except(["locked", "oldest"], "locked"))
def test_the_client_alone_reads_and_writes(run_python, versions, tmp_path):
    if versions == "oldest":
        install_lower_bounds(tmp_path)
    with Cluster(1) as cluster:
        done = run_python(f"""
import sys
sys.path.insert(0, {str(tmp_path)!r})
import google.protobuf, hpack, mmh3
for module in (google.protobuf, hpack, mmh3):
    assert module.__file__.startswith(sys.path[0]) == {versions == "oldest"}
import asyncio, importlib.util, kvclient
assert not any(map(importlib.util.find_spec, ["kvnode", "grpc"]))
with kvclient.Client({cluster.seeds!r}, timeout=60) as db:
    db["key"] = b"value"
    print(list(db.keys()), list(db.status()))
    db.put_many(dict(small=b"1", large=bytes(1_000_000)))
    assert len(db.get("large")) == 1_000_000
    assert db.get_record("small").value == b"1"
    assert db.incr("count") == db.next_number("sequence") == 1
async def read():
    async with kvclient.AsyncClient({cluster.seeds!r}, timeout=60) as db:
        print(await db.get("key"))
asyncio.run(read())
""")
    assert (done.stdout, done.stderr) == ("[b'key'] ['n1']\nb'value'\n", "")


def test_a_python_that_is_too_new_for_the_server_runs_the_client(wheel, tmp_path):
    if (python := shutil.which("python3.15")) is None:
        pytest.skip("python3.15 is not on the PATH")
    subprocess.run([python, "-m", "venv", tmp_path], check=True)
    install = [tmp_path / "bin/pip", "install", "--quiet", "--no-compile"]
    refused = subprocess.run([*install, ROOT], capture_output=True, text=True, check=False)
    assert refused.returncode and "rocksdict" in refused.stderr
    subprocess.run([*install, wheel], check=True)
    with Cluster(1) as cluster:
        program = f"""
import asyncio, kvclient
with kvclient.Client({cluster.seeds!r}, timeout=60) as db, db.lock("lock"):
    db.put_many(dict(small=b"1", large=bytes(1_000_000)))
    assert db.hash("cart").incr("figs") == db.incr("count") == 1
async def read():
    async with kvclient.AsyncClient({cluster.seeds!r}, timeout=60) as db:
        assert len(await db.get("large")) == 1_000_000 and await db.count() == 4
asyncio.run(read())
"""
        subprocess.run([tmp_path / "bin/python", "-I", "-Werror", "-c", program], check=True)


def test_the_test_kit_reports_that_the_server_is_not_installed(run_python):
    error = run_python("from kvclient.testing import Cluster; Cluster(1)").stderr.splitlines()[-1]
    assert "KitError" in error and "the kvnode server is not installed" in error
