"""What starts a node for people (docs/deploy): the tools that read these files take them, and
kvnode takes the commands in them.

Tools that are missing have their tests skipped: `systemd-analyze`, and `kubeconform`, which looks
its schemas up in the net, or where KUBECONFORM_SCHEMAS says.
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
def test_systemd_takes_the_unit(tmp_path):
    file = tmp_path / "kvnode@n1.service"
    file.write_text(UNIT.replace("/opt/kvnode/bin/kvnode", sys.executable))  # what is there
    takes("systemd-analyze", "verify", "--man=no", file)


@pytest.mark.skipif(shutil.which("kubeconform") is None, reason="no kubeconform here")
def test_kubernetes_takes_the_manifests():
    schemas = os.environ.get("KUBECONFORM_SCHEMAS", "default")
    takes("kubeconform", "-strict", "-schema-location", schemas, *DEPLOY.glob("kubernetes*.yaml"))


def test_kvnode_takes_the_commands():
    (unit,) = re.findall(r"^ExecStart=/opt/kvnode/bin/kvnode (.+)$", UNIT, re.MULTILINE)
    pod = re.findall(r"^ +- (serve|--\S+)$", PODS, re.MULTILINE)
    for verb, *words in (unit.split(), pod):
        assert parse(verb, COMMANDS[verb], words).config == Path("/etc/kvnode/cluster.toml")
    assert 'ENTRYPOINT ["/opt/kvnode/bin/kvnode"]' in IMAGE


def test_probes_ask_what_a_node_answers_while_it_starts_rebuilds_or_joins():
    asked = dict(re.findall(r"^ +(\w+)Probe:\n +httpGet: \{path: (\S+),", PODS, re.MULTILINE))
    assert asked == {"startup": "/live", "liveness": "/live", "readiness": "/ready"}
    assert {HTTP_ROUTES[path] for path in asked.values()} == {Requirement.ANYONE}, (
        "kubelet is nobody"
    )


def test_the_image_is_made_of_files_that_there_are():
    copied = re.findall(r"^COPY (?!--from)(.+) /src\S*$", IMAGE, re.MULTILINE)
    root = DEPLOY.parents[1]
    assert [name for line in copied for name in line.split() if not (root / name).exists()] == []


def test_whose_the_data_is_is_said_alike():
    (user,) = re.findall(r"^USER (\d+):", IMAGE, re.MULTILINE)
    assert f"runAsUser: {user}, fsGroup: {user}" in PODS


def test_the_image_has_the_same_name_and_this_version_as_its_tag_everywhere():
    manual = (DEPLOY.parent / "deployment.md").read_text()
    named = re.findall(r"(?:--tag|image:) ([\w./:-]+)", IMAGE + PODS + manual)
    named += re.findall(r"^ +(\S*kvnode\S*) serve ", manual, re.MULTILINE)
    assert named == [f"localhost/kvnode:{kvnode.__version__}"] * 4


def test_the_image_is_built_with_a_compiler_and_requires_the_extension():
    before_pip = IMAGE[: IMAGE.index("pip install")]
    (packages,) = re.findall(r"apt-get install (.+)", before_pip)
    assert {"gcc", "libc6-dev"} <= set(packages.split())
    assert "\nENV KVNODE_REQUIRE_EXTENSION=1\n" in before_pip
