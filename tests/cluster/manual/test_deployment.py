"""The manual's instructions for Kubernetes and Prometheus, carried out on loopback.

Kubernetes itself does not run here. A mock of kubectl records what the manual's commands create,
each pod's volumes are laid out in a directory as its manifest says, and a node is started from that
directory with the manifest's arguments. Prometheus is the real program. Only addresses are changed.
"""

from __future__ import annotations

import http.client
import json
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

import pytest
import yaml

import kvclient
import kvnode
from kvclient.testing.ports import HTTP_PORT_OFFSET
from tests.support.processes.nodes import environment, finished, free_base, until

pytestmark = pytest.mark.slow

DOCS = Path(__file__).resolve().parents[3] / "docs"
KVNODE = (sys.executable, "-m", "kvnode.cli.main")
SHELL_FUNCTIONS = f"""
kvnode() {{ {shlex.join(KVNODE)} "$@"; }}
kubectl() {{
    case "$1 $2 $3" in
    "create secret generic")
        secret=created/secrets/$4; mkdir -p "$secret"; shift 4
        for flag; do cp "${{flag#--from-file=}}" "$secret"; done;;
    "apply --filename "*) {{ echo ---; cat "$3"; }} >>created/objects.yaml;;
    "rollout status "*) echo "$3" >>created/awaited;;
    *) return 1;;
    esac
}}
"""


def block(page: str, heading: str, language: str) -> str:
    """Return the first code block in this language after a heading of the manual."""
    text = (DOCS / page).read_text().partition(f"\n## {heading}\n")[2]
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)[0]


def run_script(script: str, directory: Path) -> None:
    command = ["bash", "-euc", SHELL_FUNCTIONS + script]
    done = subprocess.run(
        command, cwd=directory, env=environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def get(connection: http.client.HTTPConnection, path: str) -> bytes | None:
    """Return the body of a successful response, or None."""
    with closing(connection):
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read() if response.status == http.client.OK else None
        except (OSError, http.client.HTTPException):
            return None


class Deployment(NamedTuple):
    home: Path
    """The directory in which the administrator has run the commands."""
    objects: list[dict]
    ports: dict[str, int]

    def of_kind(self, kind: str) -> list[dict]:
        return [each for each in self.objects if each["kind"] == kind]

    def root(self, node: str) -> Path:
        """Return the root of the file system of a node's pod."""
        return self.home.parent / "pods" / node


def container_of(stateful_set: dict) -> dict:
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    return container


def node_of(stateful_set: dict) -> str:
    return dict(word.split("=") for word in container_of(stateful_set)["args"][1:])["--node"]


def mount_volumes(stateful_set: dict, secrets: Path, root: Path) -> None:
    spec = stateful_set["spec"]
    volumes = {each["name"]: each for each in spec["template"]["spec"]["volumes"]}
    claims = {each["metadata"]["name"] for each in spec["volumeClaimTemplates"]}
    for mount in container_of(stateful_set)["volumeMounts"]:
        target = root / mount["mountPath"].lstrip("/")
        target.mkdir(parents=True)
        if mount["name"] in claims:
            continue
        projected = volumes[mount["name"]]["projected"]
        for source in projected["sources"]:
            secret = secrets / source["secret"]["name"]
            everything = [{"key": file.name, "path": file.name} for file in secret.iterdir()]
            for item in source["secret"].get("items", everything):
                file = target / item["path"]
                file.parent.mkdir(exist_ok=True)
                shutil.copy(secret / item["key"], file)
                file.chmod(projected["defaultMode"])


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    """Follow the manual for Kubernetes, and wait until every pod passes its probes."""
    home = tmp_path_factory.mktemp("kubernetes") / "home"
    home.mkdir()
    for file in DOCS.glob("deploy/kubernetes*.yaml"):
        shutil.copy(file, home)
    text = block("operate/deployment.md", "Kubernetes", "toml")
    nodes, ports = tomllib.loads(text)["node"], {}
    for port, node in enumerate(nodes, free_base(len(nodes))):
        ports[node["id"]] = port
        text = text.replace(node["address"], f"127.0.0.1:{port}")
    (home / "cluster.toml").write_text(text)
    run_script(block("operate/deployment.md", "Kubernetes", "sh"), home)
    objects = [*yaml.safe_load_all((home / "created/objects.yaml").read_text())]
    made = Deployment(home, objects, ports)
    with ExitStack() as stack:
        pods = []
        for stateful_set in made.of_kind("StatefulSet"):
            node, container = node_of(stateful_set), container_of(stateful_set)
            root = made.root(node)
            mount_volumes(stateful_set, home / "created/secrets", root)
            words = [
                word.replace("=/", f"={root}/").replace("0.0.0.0:7001", f"127.0.0.1:{ports[node]}")
                for word in container["args"]
            ]
            log = root.with_suffix(".log")
            with log.open("w") as out:
                process = subprocess.Popen(
                    [*KVNODE, *words], cwd=root, env=environment(), stdout=out, stderr=out
                )
            pods.append((stack.enter_context(finished(process)), log, container, ports[node]))
        trust = ssl.create_default_context(cafile=home / "certs/ca.crt")

        def passes_probes(process, log, container, port) -> bool:
            assert process.poll() is None, log.read_text()
            probes = [each["httpGet"] for name, each in container.items() if name.endswith("Probe")]
            assert {(each["scheme"], each["port"]) for each in probes} == {("HTTPS", 8001)}
            site = ("127.0.0.1", port + HTTP_PORT_OFFSET)
            return all(
                get(http.client.HTTPSConnection(*site, timeout=10, context=trust), each["path"])
                for each in probes
            )

        until(lambda: all(passes_probes(*pod) for pod in pods), what="passing the probes")
        yield made


def test_the_upgrade_loop_waits_for_a_dead_node_and_then_updates_every_node(tmp_path, cluster):
    shutil.copy(DOCS / "deploy/kubernetes-node.yaml", tmp_path)
    (tmp_path / "created").mkdir()
    nodes = cluster()
    nodes.kill("n3")
    # The mock of `sleep` reports that the loop waits, and returns once n3 is back.
    script = f"""
export KVNODE_URL=kvnode://{nodes.node("n1").address}
sleep() {{ touch waits; until [ -e repaired ]; do command sleep 0.05; done; }}
{block("operate/upgrades.md", "Kubernetes", "sh")}"""
    with ThreadPoolExecutor(1) as pool:
        loop = pool.submit(run_script, script, tmp_path)
        try:
            until(lambda: (tmp_path / "waits").exists() or loop.done(), what="the first check")
            is_untouched = not (tmp_path / "created/objects.yaml").exists()
            nodes.start("n3")
        finally:
            (tmp_path / "repaired").touch()
    loop.result()
    assert is_untouched, "n1 was stopped while n3 was dead"
    objects = yaml.safe_load_all((tmp_path / "created/objects.yaml").read_text())
    applied = [each for each in objects if each["kind"] == "StatefulSet"]
    assert [node_of(each) for each in applied] == ["n1", "n2", "n3"]
    awaited = (tmp_path / "created/awaited").read_text().split()
    assert awaited == [f"statefulset/{each['metadata']['name']}" for each in applied]


def test_a_pod_has_no_private_key_but_its_own(deployment):
    assert len(deployment.ports) == 3
    for node in deployment.ports:
        own = (deployment.home / f"certs/{node}.key").read_bytes()
        secrets = deployment.home / "created/secrets"
        for directory in (deployment.root(node) / "etc", secrets / f"kvnode-{node}"):
            contents = [file.read_bytes() for file in directory.rglob("*") if file.is_file()]
            assert [each for each in contents if b"PRIVATE KEY" in each] == [own]


def test_the_addresses_in_the_manual_are_the_names_of_the_pods(deployment):
    (service,), (budget,) = deployment.of_kind("Service"), deployment.of_kind("PodDisruptionBudget")
    addresses, selectors = {}, set()
    for stateful_set in deployment.of_kind("StatefulSet"):
        spec, name = stateful_set["spec"], stateful_set["metadata"]["name"]
        labels = spec["template"]["metadata"]["labels"].items()
        assert (spec["replicas"], spec["serviceName"]) == (1, service["metadata"]["name"])
        assert service["spec"]["selector"].items() <= labels
        assert budget["spec"]["selector"]["matchLabels"].items() <= labels
        selectors.add(json.dumps(spec["selector"]))
        addresses[node_of(stateful_set)] = f"{name}-0.{spec['serviceName']}.default.svc:7001"
    nodes = tomllib.loads(block("operate/deployment.md", "Kubernetes", "toml"))["node"]
    assert addresses == {node["id"]: node["address"] for node in nodes}
    assert len(selectors) == len(nodes)


def test_the_disruption_budget_allows_one_eviction_even_if_a_pod_is_gone(deployment):
    (budget,) = deployment.of_kind("PodDisruptionBudget")
    assert budget["spec"]["minAvailable"] == len(deployment.of_kind("StatefulSet")) - 1
    assert "maxUnavailable" not in budget["spec"]


def test_the_pods_form_a_cluster(deployment):
    seed = f"127.0.0.1:{deployment.ports['n1']}"
    with kvclient.Client(seed, tls=deployment.home / "certs", timeout=30) as db:
        db.put("k", b"v", w=3)
        assert db.get("k", r=3) == b"v"


@pytest.fixture(scope="module")
def query(deployment, tmp_path_factory):
    """Follow the manual for Prometheus. Return a function that evaluates a query."""
    if shutil.which("prometheus") is None:
        pytest.skip("needs prometheus: apt-get install prometheus")
    commands = block("operate/monitoring.md", "Prometheus and Grafana", "sh")
    settings = block("operate/monitoring.md", "Prometheus and Grafana", "yaml")
    for number, port in enumerate(deployment.ports.values(), 1):
        commands = commands.replace(f"10.0.0.{number}:7001", f"127.0.0.1:{port}")
        settings = settings.replace(f"10.0.0.{number}:8001", f"127.0.0.1:{port + HTTP_PORT_OFFSET}")
    assert "10.0.0." not in commands + settings
    run_script(commands, deployment.home)
    directory, port = tmp_path_factory.mktemp("prometheus"), free_base(1)
    for name in ("ca.crt", "prometheus.crt", "prometheus.key"):
        shutil.copy(deployment.home / "certs" / name, directory)
    shutil.copy(DOCS / "deploy/alerts.yml", directory)
    (directory / "prometheus.yml").write_text("global: {scrape_interval: 10s}\n" + settings)
    command = [
        "prometheus",
        f"--config.file={directory}/prometheus.yml",
        f"--storage.tsdb.path={directory}/data",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    log = directory / "log"
    with log.open("w") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out)

    def evaluate(expression: str) -> list[dict]:
        assert process.poll() is None, log.read_text()
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        body = get(connection, f"/api/v1/query?{urlencode({'query': expression})}")
        return json.loads(body)["data"]["result"] if body else []

    with finished(process):
        yield evaluate


def of_every_node(query, expression: str) -> list[dict]:
    """Wait until a query has a result for each of the three nodes."""
    return until(lambda: found if len(found := query(expression)) == 3 else [], what=expression)


@pytest.mark.long
def test_prometheus_scrapes_secured_nodes_with_the_configuration_of_the_manual(query):
    up = of_every_node(query, 'kvnode_up{job="kvnode"} == 1')
    assert len({each["metric"]["instance"] for each in up}) == 3


@pytest.mark.long
def test_prometheus_has_an_error_series_before_its_first_error(query):
    series = 'kvnode_operation_duration_seconds_count{operation="put",outcome="storage_full"}'
    assert [each["value"][1] for each in of_every_node(query, series)] == ["0"] * 3


def test_build_info_has_the_version(query):
    labels = [each["metric"] for each in of_every_node(query, "kvnode_build_info")]
    assert {each["version"] for each in labels} == {kvnode.__version__}
