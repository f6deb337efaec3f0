"""Runs the drill of tests/drill: in a short form, and in full during a soak."""

import shutil
import subprocess
import sys

import pytest

from tests.drill.network import ISOLATED, PROGRAMS
from tests.support.processes.nodes import environment
from tests.support.scale import is_soak

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.root
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("flags", [["--tls"], []], ids=["tls", "plaintext"])
def test_a_script_that_trusts_ready_fails_no_call_and_loses_nothing(tmp_path, flags):
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")
    if subprocess.run([*ISOLATED, "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs permission to create network namespaces")
    size = [] if is_soak() else ["--megabytes", "20", "--dns-cache", "4", "--partitions", "32"]
    command = [sys.executable, "-m", "tests.drill", str(tmp_path / "drill"), *flags, *size]
    done = subprocess.run(command, env=environment(), check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
