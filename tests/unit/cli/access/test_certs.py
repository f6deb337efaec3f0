"""`kvnode certs`: issuing, renewing, verifying and rotating certificates."""

from __future__ import annotations

import itertools
import shutil
import ssl
import stat
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509

from kvnode.cli.access import authority, certs
from kvnode.cli.access.authority import node
from kvnode.cli.main import main
from kvnode.runtime.settings import config
from kvproto.transport.tls import TLS
from tests.support.certificates import Authority, encrypt
from tests.support.openssl import OwnAuthority, needs_openssl
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

FILE = """# ours
[cluster]
name = "shop"   # its name

[[node]]
id = "n1"
address = "10.0.0.1:7001"

[[node]]
id = "n2"
address = "db2.example.org:7001"
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "cluster.toml").write_text(FILE)
    return tmp_path


def names(home: Path) -> set[str]:
    return {file.name for file in (home / "certs").iterdir()}


def test_certs_creates_all_files_and_enables_tls(home, capsys):
    assert main(["certs", "--data", str(home)]) == 0
    every = {f"{name}.{kind}" for name in ("n1", "n2", "admin") for kind in ("crt", "key")}
    assert names(home) == {"ca.crt", *every}
    output = capsys.readouterr().out
    assert "n1.crt  until" in output
    assert "keep it on this machine" in output
    assert "accepts only TLS from its next start on" in output
    settings = config.load(home / "cluster.toml")
    assert settings.certs == "certs"
    assert (home / "cluster.toml").read_text().replace('certs = "certs"\n', "") == FILE
    assert (home / "cluster.key").exists()
    for secret in (home / "ca.key", home / "certs" / "n1.key", home / "certs" / "admin.key"):
        assert stat.S_IMODE(secret.stat().st_mode) == 0o600
    assert TLS.of(home / "certs").context().get_ca_certs()


@pytest.mark.parametrize("is_template", [True, False])
def test_certs_secures_the_local_cluster_and_not_its_template(home, monkeypatch, is_template):
    local = home / ".kvnode"
    local.mkdir()
    (local / "cluster.toml").write_text(FILE if is_template else FILE.replace("10.", "127."))
    monkeypatch.chdir(home)
    assert main(["certs"]) == 0
    assert (certs.is_open(home), certs.is_open(local)) == (is_template, not is_template)


def test_valid_certificates_are_kept_unless_renewal_is_requested(home):
    first = certs.issue(home)
    assert all(each.is_new for each in first)
    before = (home / "certs" / "n1.crt").read_bytes()
    assert not any(each.is_new for each in certs.issue(home))
    assert (home / "certs" / "n1.crt").read_bytes() == before
    key = (home / "certs" / "n1.key").read_bytes()
    assert all(each.is_new for each in certs.issue(home, is_renewing=True))
    assert (home / "certs" / "n1.crt").read_bytes() != before
    # The key is kept, so it always matches its certificate.
    assert (home / "certs" / "n1.key").read_bytes() == key


def test_a_certificate_is_renewed_if_it_expires_soon_or_the_address_changed(home):
    certs.issue(home, days=20, users=["ada"])
    made = {each.name: each.is_new for each in certs.issue(home)}
    assert made == {"n1": True, "n2": True, "admin": True, "ada": True}
    text = (home / "cluster.toml").read_text().replace("10.0.0.1", "10.0.0.9")
    (home / "cluster.toml").write_text(text)
    made = {each.name: each.is_new for each in certs.issue(home)}
    assert made == {"n1": True, "n2": False, "admin": False, "ada": False}


def test_a_joining_node_gets_a_certificate_that_includes_the_extra_hosts(home):
    issued = certs.issue(home, nodes={"n6": "10.0.0.6:7001"}, also=["kv.example.org"])
    assert "n6" in {each.name for each in issued}
    found = ssl._ssl._test_decode_cert(str(home / "certs" / "n6.crt"))  # type: ignore[attr-defined]
    assert ("DNS", "kv.example.org") in found["subjectAltName"]
    assert ("IP Address", "10.0.0.6") in found["subjectAltName"]
    assert ("URI", "kvnode://node/n6") in found["subjectAltName"]


def test_similar_node_ids_get_distinct_host_names(home):
    strange = [node(name, ()).hosts[0] for name in ("n1", "N1", "n1.", "x-1", "a" * 64)]
    assert len({name.lower() for name in strange}) == 5
    assert strange[0] == "n1.node.kvnode"


def test_renewal_fails_without_the_authority_key(home):
    certs.issue(home)
    (home / "ca.key").unlink()
    certs.issue(home)  # No certificate is due for renewal.
    for each in certs.issue(home, is_renewing=True):
        assert "where `kvnode certs` was first run" in each.problem


def test_certs_without_a_cluster_toml_says_how_to_create_one(tmp_path, capsys):
    assert main(["certs", "--data", str(tmp_path)]) == 1
    assert "write one that lists your nodes" in capsys.readouterr().err


def run(home: Path, *words: str) -> int:
    return main(["certs", "--data", str(home), *words])


def contents(home: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in home.rglob("*") if file.is_file()}


def read(home: Path, name: str) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates((home / "certs" / f"{name}.crt").read_bytes())


def test_a_later_run_leaves_a_joining_nodes_certificate_alone(home):
    assert run(home, "--node", "n6=10.0.0.6:7001") == 0
    before = contents(home)
    assert run(home) == 0
    assert contents(home) == before


@pytest.mark.parametrize("words", [["--renew"], []])
def test_a_renewal_changes_only_the_dates(home, words):
    more = ["--node", "n6=[fd00::6]:7001", "--user", "ada", "--also", "kv.example.org"]
    assert run(home, *more, "--also", "*.kv.example.org", "--days", "20") == 0
    before = {name: read(home, name)[0] for name in ("n1", "n6", "ada", "admin")}
    assert run(home, *words) == 0
    for name, old in before.items():
        (new,) = read(home, name)
        assert new.not_valid_after_utc > old.not_valid_after_utc
        assert (new.subject, new.issuer) == (old.subject, old.issuer)
        assert new.public_key() == old.public_key()
        assert set(new.extensions) == set(old.extensions)


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--user ca", "reserved"),
        ("--user CA", "reserved"),
        ("--user ca.next", "reserved"),
        ("--node ca=h:1", "reserved"),
        ("--user n1", "n1.crt is for node n1"),
        ("--user n6", "belongs to node n6, not to user n6"),
        ("--node admin=h:1", "admin.crt is for user admin"),
        ("--node ada=h:1", "belongs to user ada, not to node ada"),
        ("--node x=h:1 --user x", "x.crt is for node x"),
        ("--user N1", "where case is ignored"),
        ("--user Ada", "where case is ignored"),
        ("--user bob --user Bob", "where case is ignored"),
        ("--node ../cluster=h:1", "an id has"),
        ("--node a/b=h:1", "an id has"),
        ("--user ../x", "expected a name"),
        ("--also n2.node.kvnode", "reserved"),
        ("--also *.NODE.kvnode.", "reserved"),
        ("--also kv.example.org:7001", "without a port"),
    ],
)
def test_a_reserved_taken_or_invalid_name_is_refused(home, capsys, words, cause):
    assert run(home, "--user", "ada", "--node", "n6=10.0.0.6:7001") == 0
    before = contents(home)
    assert run(home, *words.split()) != 0
    assert cause in capsys.readouterr().err
    assert contents(home) == before


def test_the_cluster_key_is_reserved_where_it_shares_the_directory(home, capsys):
    (home / "cluster.toml").write_text(FILE.replace("[cluster]", '[cluster]\ncerts = "."'))
    assert run(home) == 0
    assert run(home, "--user", "cluster") == 1
    assert "reserved" in capsys.readouterr().err


def copy_as_n1(home: Path, *files: Path) -> None:
    for file in files:
        shutil.copy(file, home / "certs" / f"n1{file.suffix}")


DAMAGE = {
    "is signed by another authority": lambda home: copy_as_n1(
        home, *Authority(home / "other").node("n1", "10.0.0.1")
    ),
    "n1.key is not the key of": lambda home: copy_as_n1(home, home / "certs/n2.key"),
    "belongs to node n2": lambda home: copy_as_n1(home, *home.glob("certs/n2.*")),
    "n1.key is encrypted": lambda home: encrypt(home / "certs/n1.key"),
    "n1.crt is not a certificate": lambda home: (home / "certs/n1.crt").write_text("text"),
}


@pytest.mark.parametrize("words", [[], ["--renew"]])
@pytest.mark.parametrize("cause", DAMAGE)
def test_a_bad_certificate_is_reported_and_left_as_it_is(home, capsys, cause, words):
    assert run(home) == 0
    DAMAGE[cause](home)
    before = {file: file.read_bytes() for file in home.glob("certs/n1.*")}
    capsys.readouterr()
    assert run(home, *words) == 1
    out, err = capsys.readouterr()
    assert "n1.crt  FAILED" in out
    assert "n2.crt  until" in out
    assert cause in err
    assert {file: file.read_bytes() for file in before} == before
    for file in before:
        file.unlink()
    assert run(home) == 0


def test_the_key_of_another_authority_signs_nothing(home, capsys):
    assert run(home) == 0
    shutil.copy(Authority(home / "other").folder / "ca.key", home)
    before = contents(home)
    assert run(home, "--renew") == 1
    assert "is not the key of any CA certificate" in capsys.readouterr().err
    assert contents(home) == before


def test_a_certificate_that_was_written_incorrectly_is_reported(home, capsys, monkeypatch):
    write = authority.write_file

    def lossy(path, content, **options):
        write(path, content[:100] if path.name == "n2.crt" else content, **options)

    monkeypatch.setattr(authority, "write_file", lossy)
    assert run(home) == 1
    assert "n2.crt  FAILED" in capsys.readouterr().out


def test_an_overwritten_ca_crt_is_restored_from_its_key(home, capsys):
    assert run(home) == 0
    shutil.copy(home / "certs/admin.crt", home / "certs/ca.crt")
    assert run(home) == 1
    assert "not of an authority" in capsys.readouterr().err
    (home / "certs/ca.crt").unlink()
    assert [(each.is_new, each.problem) for each in certs.issue(home)] == [(False, "")] * 3


def test_no_new_authority_is_created_over_existing_certificates(home, capsys):
    assert run(home) == 0
    (home / "certs/ca.crt").unlink()
    (home / "ca.key").unlink()
    before = contents(home)
    assert run(home) == 1
    assert "ca.crt is missing" in capsys.readouterr().err
    assert contents(home) == before


def test_an_open_key_and_a_certificate_without_a_key_cause_warnings(home, capsys):
    assert run(home, "--user", "ada") == 0
    assert capsys.readouterr().err == ""
    (home / "certs/n1.key").chmod(0o644)
    (home / "certs/ada.key").unlink()
    assert run(home) == 0
    warnings = capsys.readouterr().err
    assert "n1.key is accessible to every user" in warnings
    assert "ada.crt has no .key file" in warnings


def test_a_rotation_needs_no_old_key_and_refuses_steps_out_of_order(home):
    assert run(home, "--user", "ada", "--also", "kv.example.org") == 0
    (old_authority,), (old,) = read(home, "ca"), read(home, "n1")
    (home / "ca.key").unlink()
    assert run(home, "--rotate", "switch") == 1
    assert run(home, "--rotate", "start") == run(home, "--rotate", "start") == 0
    first, new_authority = read(home, "ca")
    assert (first, read(home, "n1")) == (old_authority, [old])
    assert run(home, "--rotate", "finish") == 1
    assert run(home, "--rotate", "switch") == 0
    assert len(read(home, "ca")) == 2
    assert run(home, "--rotate", "finish") == 0
    assert run(home, "--rotate", "finish") == 1
    assert read(home, "ca") == [new_authority]
    assert stat.S_IMODE((home / "ca.key").stat().st_mode) == 0o600
    for name in ("n1", "n2", "admin", "ada"):
        read(home, name)[0].verify_directly_issued_by(new_authority)
    hosts = [
        each.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        for each in (old, *read(home, "n1"))
    ]
    assert hosts[0] == hosts[1]


def test_a_rotation_does_not_adopt_a_certificate_of_an_unknown_authority(home):
    assert run(home) == run(home, "--rotate", "start") == 0
    DAMAGE["is signed by another authority"](home)
    before = read(home, "n1")
    assert run(home, "--rotate", "switch") == run(home, "--rotate", "finish") == 1
    assert read(home, "n1") == before


class PowerCut(BaseException):
    pass


@pytest.mark.parametrize(
    "step", long_except(["first run", "new key", "start", "switch", "finish"], "switch")
)
def test_a_run_that_is_interrupted_at_any_write_can_be_repeated(home, monkeypatch, step):
    rotation, write = ["start", "switch", "finish"], authority.write_file
    rotate = step if step in rotation else None
    if step != "first run":
        certs.issue(home)
    if step == "new key":
        (home / "certs/n1.key").unlink()
    for earlier in rotation[: rotation.index(step)] if rotate else ():
        certs.issue(home, rotate=earlier)
    before = contents(home)
    for last in itertools.count(1):
        for file in contents(home):
            file.unlink()
        for file, content in before.items():
            file.write_bytes(content)
        writes = itertools.count(1)

        def write_then_stop(*arguments, last=last, writes=writes, **options):
            write(*arguments, **options)
            if next(writes) == last:
                raise PowerCut

        with monkeypatch.context() as patch, suppress(PowerCut):
            patch.setattr(authority, "write_file", write_then_stop)
            certs.issue(home, rotate=rotate)
            break
        again = rotate
        if rotate == "finish":  # Its only write has completed it.
            with pytest.raises(certs.CommandError, match="no rotation to finish"):
                certs.issue(home, rotate=rotate)
            again = None
        assert [each.problem for each in certs.issue(home, rotate=again)] == [""] * 3
    assert last > 1


@needs_openssl
def test_certificates_of_an_own_authority_are_verified_and_never_replaced(home, capsys):
    own = OwnAuthority(home / "own")
    (home / "cluster.toml").write_text(
        FILE.replace("10.0.0.1", "127.0.0.1").replace("db2.example.org:7001", "127.0.0.1:7002")
    )
    (home / "certs").mkdir()
    for file in (own.ca, *own.node("n1"), *own.node("n2"), *own.admin()):
        shutil.copy(file, home / "certs")
    assert run(home) == 0
    assert "an intermediate authority  until" in capsys.readouterr().out  # It ends before ca.crt.
    before = contents(home)
    assert run(home, "--renew") == run(home, "--also", "kv.example.org") == 1
    assert "is not valid for kv.example.org" in capsys.readouterr().err
    assert contents(home) == before
