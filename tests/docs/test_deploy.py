"""The deployment files in docs/deploy are valid, and kvnode accepts the commands in them.

Tests are skipped if their tool is missing: `systemd-analyze`, or `kubeconform`, which downloads its
schemas unless KUBECONFORM_SCHEMAS gives another location.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import kvnode
from kvnode.cli.arguments import parse
from kvnode.cli.commands import COMMANDS
from kvnode.runtime.access.route_permissions import HTTP_ROUTES, Requirement

DEPLOY = Path(__file__).resolve().parents[2] / "docs/deploy"
UNIT = (DEPLOY / "kvnode@.service").read_text()
PODS = (DEPLOY / "kubernetes-node.yaml").read_text()
IMAGE = (DEPLOY / "Containerfile").read_text()


def takes(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd-analyze here")
def test_systemd_unit_is_valid(tmp_path):
    file = tmp_path / "kvnode@n1.service"
    # Any existing executable.
    file.write_text(UNIT.replace("/opt/kvnode/bin/kvnode", sys.executable))
    takes("systemd-analyze", "verify", "--man=no", file)


@pytest.mark.slow
@pytest.mark.long  # It downloads the schemas.
@pytest.mark.skipif(shutil.which("kubeconform") is None, reason="no kubeconform here")
def test_kubernetes_manifests_are_valid():
    schemas = os.environ.get("KUBECONFORM_SCHEMAS", "default")
    takes("kubeconform", "-strict", "-schema-location", schemas, *DEPLOY.glob("kubernetes*.yaml"))


def test_cli_parses_the_commands_of_the_unit_and_the_pod():
    (unit,) = re.findall(r"^ExecStart=/opt/kvnode/bin/kvnode (.+)$", UNIT, re.MULTILINE)
    pod = re.findall(r"^ +- (serve|--\S+)$", PODS, re.MULTILINE)
    for verb, *words in (unit.split(), pod):
        assert parse(verb, COMMANDS[verb], words).config == Path("/etc/kvnode/cluster.toml")
    assert 'ENTRYPOINT ["/opt/kvnode/bin/kvnode"]' in IMAGE


def test_kubernetes_probes_use_the_unauthenticated_live_and_ready_routes():
    requested = dict(re.findall(r"^ +(\w+)Probe:\n +httpGet: \{path: (\S+),", PODS, re.MULTILINE))
    assert requested == {"startup": "/live", "liveness": "/live", "readiness": "/ready"}
    assert {HTTP_ROUTES[path] for path in requested.values()} == {Requirement.ANYONE}, (
        "kubelet is nobody"
    )


def test_containerfile_copies_only_files_that_exist():
    copied = re.findall(r"^COPY (?!--from)(.+) /src\S*$", IMAGE, re.MULTILINE)
    root = DEPLOY.parents[1]
    assert [name for line in copied for name in line.split() if not (root / name).exists()] == []


def test_image_and_pod_run_as_the_same_user():
    (user,) = re.findall(r"^USER (\d+):", IMAGE, re.MULTILINE)
    assert f"runAsUser: {user}, fsGroup: {user}" in PODS


def test_the_image_has_the_same_name_and_this_version_as_its_tag_everywhere():
    manual = (DEPLOY.parent / "operate/deployment.md").read_text()
    named = re.findall(r"(?:--tag|image:) ([\w./:-]+)", IMAGE + PODS + manual)
    named += re.findall(r"^ +(\S*kvnode\S*) serve ", manual, re.MULTILINE)
    assert named == [f"localhost/kvnode:{kvnode.__version__}"] * 4


def test_the_unit_the_image_and_the_manual_create_private_data_directories():
    assert re.findall(r"^StateDirectoryMode=(.*)", UNIT, re.MULTILINE) == ["0700"]
    pages = "".join(page.read_text() for page in DEPLOY.parent.glob("operate/*.md"))
    commands = re.findall(r"(?:install -|mkdir ).*/var/lib/kvnode.*", IMAGE + pages)
    assert commands
    assert [each for each in commands if not re.search(r"(-m|--mode) 700 ", each)] == []
