"""`kvnode certs`: issues, renews and verifies the certificates of a cluster.

The command can be run again at any time. It leaves a good certificate alone, and a renewal changes
only the dates. It never replaces the key of a node or user, nor a certificate that it cannot
account for: such a file is reported with the cause. Every certificate that it lists as good was
read back from the disk and passed the checks that a node applies. See docs/operate/certificates.md.
"""

from __future__ import annotations

import fcntl
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509

from kvnode.cli.access.authority import Authority, Holder, Signer, check_key, missing_hosts
from kvnode.cli.access.holders import find_holders
from kvnode.cli.arguments import Arguments
from kvnode.cli.common_flags import DEFAULT_DATA
from kvnode.cli.errors import FAILED, CommandError
from kvnode.lifecycle import cluster_key
from kvnode.runtime.access import certificate_checks as checks
from kvnode.runtime.settings import config
from kvnode.storage.durable import write_file
from kvproto.text.paths import user_path

_FILE = "cluster.toml"
_FOLDER = "certs"
_DAYS_LEFT = 30
"""A certificate is renewed once it has fewer than this many days of validity left."""
_CLUSTER = re.compile(r"^[ \t]*\[[ \t]*cluster[ \t]*\][^\n]*$", re.MULTILINE)
_UNUSABLE = (OSError, ValueError, CommandError)
_NEXT_STEP = {
    "start": "next: copy ca.crt to every node and client, then run `kvnode certs --rotate switch`",
    "switch": "next: copy the new certificates to every node and user, then run "
    "`kvnode certs --rotate finish`",
    "finish": "next: copy ca.crt to every node and client; that ends trust in the old CA",
}


@dataclass(frozen=True, slots=True)
class Issued:
    """The state of one certificate after the command.

    Attributes:
        name: The name of its files.
        file: The certificate.
        expiry: When it and its authority expire; None if it has a problem.
        is_new: Whether the command wrote it.
        problem: Why it is unusable or was not renewed; empty if it is good.
    """

    name: str
    file: Path
    expiry: checks.Expiry | None
    is_new: bool
    problem: str = ""


def certs(arguments: Arguments) -> int:
    """Issue missing certificates, renew those that expire soon, and list all of them."""
    home = arguments.data or _default_home()
    was_open = is_open(home)
    issued = issue(
        home,
        users=arguments.user,
        nodes=dict(arguments.node),
        also=arguments.also,
        days=arguments.days,
        is_renewing=arguments.renew,
        rotate=arguments.rotate,
    )
    for each in issued:
        state = "FAILED" if each.expiry is None else f"until {each.expiry.certificate:%Y-%m-%d}"
        print(f"{each.file}  {state}{'  new' if each.is_new else ''}")
    _report_authority(Authority(home, issued[0].file.parent), issued)
    if was_open:
        print(f"{home / _FILE} now enables TLS: each node accepts only TLS from its next start on")
    problems = dict.fromkeys(each.problem for each in issued if each.problem)
    for problem in problems:
        print(f"kvnode: {problem}", file=sys.stderr)
    if arguments.rotate and not problems:
        print(_NEXT_STEP[arguments.rotate])
    return FAILED if problems else 0


def _default_home() -> Path:
    """Return the current directory, unless its cluster.toml is only the local cluster's template.

    `kvnode up` copies that file once, so enabling TLS there would leave the cluster open.
    """
    if not Path(_FILE).exists():
        return DEFAULT_DATA
    if not (DEFAULT_DATA / _FILE).exists() or not is_open(Path()):
        return Path()
    here, local = (
        {each.address.rpartition(":")[0] for each in config.load_members(home / _FILE).nodes}
        for home in (Path(), DEFAULT_DATA)
    )
    return DEFAULT_DATA if here == local else Path()


def _report_authority(authority: Authority, issued: Sequence[Issued]) -> None:
    """Print the state of the authority, and warn about files that need attention."""
    if expiries := [each.expiry for each in issued if each.expiry is not None]:
        ends = min(each.authority for each in expiries)
        trusted = {each.not_valid_after_utc for each in checks.read_certificates(authority.file)}
        first = authority.file if ends in trusted else "an intermediate authority"
        print(f"{first}  until {ends:%Y-%m-%d}")
        if any(each.authority + timedelta(days=1) < each.certificate for each in expiries):
            _warn(
                "the CA certificate expires before the certificates it signed, on "
                f"{ends:%Y-%m-%d}: rotate it before then"
            )
    if authority.key_file.exists():
        try:
            authority.signer()
            print(
                f"{authority.key_file} is the signing key: keep it on this machine, and back it up"
            )
        except _UNUSABLE as error:
            _warn(str(error))
    listed = {authority.file, *(each.file for each in issued)}
    for file in sorted(set(authority.file.parent.glob("[!.]*.crt")) - listed):
        _warn(
            f"{file} has no .key file next to it, so the certificate is not verified, renewed or "
            "rotated"
        )
    keys = [authority.key_file, *(each.file.with_suffix(".key") for each in issued)]
    for key in keys:
        if key.exists() and key.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH):
            _warn(f"{key} is accessible to every user of this machine: run `chmod o= {key}`")


def _warn(text: str) -> None:
    print(f"kvnode: warning: {text}", file=sys.stderr)


def is_open(home: Path) -> bool:
    """Return whether the cluster in a directory uses plaintext. Raises CommandError if the
    directory has no cluster.toml.
    """
    if not (home / _FILE).exists():
        raise CommandError(
            f"no {_FILE} in {home}: write one that lists your nodes (see `kvnode config "
            "--defaults`), or create a cluster with `kvnode up`"
        )
    return config.load_members(home / _FILE).certs is None


def issue(
    home: Path,
    *,
    users: Iterable[str] = (),
    nodes: Mapping[str, str] | None = None,
    also: Iterable[str] = (),
    days: int = 365,
    is_renewing: bool = False,
    rotate: str | None = None,
) -> list[Issued]:
    """Bring the certificates of a cluster up to date, and return the state of each.

    Args:
        home: The directory of cluster.toml. Its nodes and `admin` always get certificates.
        users: Further users.
        nodes: Further nodes, which will join, and their addresses.
        also: Further hosts at which clients reach every node.
        days: The lifetime of the certificates that are written.
        is_renewing: Renew every certificate, not only those that expire soon.
        rotate: The step of a rotation of the authority: "start", "switch" or "finish".

    Raises:
        CommandError: A name is refused, the authority is unusable, or `rotate` is out of order.
        ConfigError: cluster.toml is invalid.
    """
    members = config.load_members(home / _FILE)
    folder = user_path(members.certs or _FOLDER, home)
    places = {each.id: each.address for each in members.nodes} | dict(nodes or {})
    authority = Authority(home, folder)
    with _locked(home):
        holders = find_holders(home, folder, nodes=places, users=users, also=tuple(also))
        try:
            _require_authority(authority, members.name, holders)
            cluster_key.create(home, [each.id for each in members.nodes])
            if rotate == "start":
                authority.start_rotation(members.name)
            elif rotate == "finish":
                _finish_rotation(authority, holders)
            successor = _successor(authority) if rotate == "switch" else None
        except ValueError as error:
            raise CommandError(str(error)) from error
        issuer = _Issuer(authority, days, is_renewing=is_renewing, successor=successor)
        issued = [issuer.update(holder) for holder in holders]
        if successor is not None and not any(each.problem for each in issued):
            authority.promote_next()
        if members.certs is None:
            _name_folder(home / _FILE)
    return issued


@dataclass(frozen=True, slots=True)
class _Issuer:
    """Decides what each certificate needs, writes it and verifies the result.

    Attributes:
        successor: The next authority, if every certificate is to move to it.
    """

    authority: Authority
    days: int
    is_renewing: bool
    successor: Signer | None

    def update(self, holder: Holder) -> Issued:
        """Return the state of a holder's certificate, after writing it if that is needed."""
        files = self.authority.files(holder.name)
        is_new = False
        try:
            is_new = self._write_if_needed(holder)
            expiry = checks.check(files, holder.uri)
            for host in holder.hosts:
                if not host.startswith("*") and not checks.covers(files, host):
                    raise ValueError(
                        f"{files[1]} is not valid for {host}, which clients connect to"
                    )
        except _UNUSABLE as error:
            return Issued(holder.name, files[1], None, is_new, str(error))
        return Issued(holder.name, files[1], expiry, is_new)

    def _write_if_needed(self, holder: Holder) -> bool:
        _, file, key_file = self.authority.files(holder.name)
        if not file.exists():
            signer = self._signer(f"{file} is missing and cannot be issued")
            self.authority.sign(holder, days=self.days, signer=signer)
            return True
        old = checks.read_certificates(file)[0]
        try:
            checks.check_identity(file, old, holder.uri)
        except ValueError as error:
            advice = f"if it is not needed, move it and {key_file.name} away and run this again"
            raise ValueError(f"{error}: {advice}") from error
        check_key(key_file, file, old)
        if self.successor is not None and not checks.is_issued_by(old, self.successor.certificate):
            self._require_trusted(holder, old)
            self.authority.renew(holder, old, days=self.days, signer=self.successor)
            return True
        now = datetime.now(UTC)
        is_due = (
            self.is_renewing
            or not key_file.exists()
            or old.not_valid_after_utc - now <= timedelta(days=min(_DAYS_LEFT, self.days // 3))
        )
        if not is_due and not missing_hosts(holder, old):
            return False
        try:
            signer = self._signer_of(file, old)
        except CommandError:
            if is_due:
                raise
            # The certificate cannot be reissued, but a wildcard in it may already cover the new
            # hosts. The verification that follows finds out.
            return False
        self.authority.renew(holder, old, days=self.days, signer=signer)
        return True

    def _signer(self, failure: str) -> Signer:
        try:
            return self.successor or self.authority.signer()
        except _UNUSABLE as error:
            raise CommandError(f"{failure}: {error}") from error

    def _signer_of(self, file: Path, old: x509.Certificate) -> Signer:
        """Return the authority that signed `old`, since a renewal does not change the issuer."""
        failure = f"{file} (until {old.not_valid_after_utc:%Y-%m-%d}) cannot be renewed"
        signer = self._signer(failure)
        if not checks.is_issued_by(old, signer.certificate):
            raise CommandError(
                f"{failure}: it is signed by another authority ({old.issuer.rfc4514_string()}) "
                f"than that of {self.authority.key_file}; move it away to have a new one issued"
            )
        return signer

    def _require_trusted(self, holder: Holder, old: x509.Certificate) -> None:
        """Raise an error unless a trusted CA signed `old`, so that a rotation never re-signs an
        untrusted certificate. Expired certificates are accepted.
        """
        trusted = checks.read_certificates(self.authority.file)
        if not any(checks.is_issued_by(old, each) for each in trusted):
            checks.check(self.authority.files(holder.name), holder.uri)


def _require_authority(authority: Authority, cluster: str, holders: Sequence[Holder]) -> None:
    """Create the authority of a new cluster, or restore ca.crt from ca.key."""
    if not authority.file.exists():
        has_certificates = any(authority.files(each.name)[1].exists() for each in holders)
        if has_certificates and not authority.key_file.exists():
            raise CommandError(
                f"{authority.file} is missing, and a new CA would not match the "
                "certificates that are there: copy it from a node or from your own CA"
            )
        authority.create(cluster)
    found = checks.read_certificates(authority.file)
    if all(checks.identity(each) for each in found):
        raise CommandError(
            f"{authority.file} is the certificate of {checks.describe(checks.identity(found[0]))}, "
            f"not of an authority: move it away, and this command restores it from "
            f"{authority.key_file}"
        )


def _successor(authority: Authority) -> Signer:
    if not authority.next_key_file.exists():
        raise CommandError(
            f"{authority.next_key_file} does not exist: either `kvnode certs --rotate start` has "
            "not been run, or the switch is done and `kvnode certs --rotate finish` comes next"
        )
    return authority.signer(authority.next_key_file)


def _finish_rotation(authority: Authority, holders: Sequence[Holder]) -> None:
    if authority.next_key_file.exists():
        raise CommandError("the new CA is not in use yet: run `kvnode certs --rotate switch`")
    signer = authority.signer()
    if checks.read_certificates(authority.file) == [signer.certificate]:
        raise CommandError(
            f"there is no rotation to finish: {authority.file} holds only the authority of "
            f"{authority.key_file}; if you have just finished one, copy ca.crt to every node and "
            "client, and otherwise begin with `kvnode certs --rotate start`"
        )
    for holder in holders:
        file = authority.files(holder.name)[1]
        if file.exists() and not checks.is_issued_by(
            checks.read_certificates(file)[0], signer.certificate
        ):
            raise CommandError(
                f"{file} is not signed by the authority of {authority.key_file}, and would stop "
                "working: move it away to have a new one issued"
            )
    authority.trust_only(signer)


@contextmanager
def _locked(home: Path) -> Iterator[None]:
    """Lock the directory, so that concurrent `kvnode certs` commands cannot leave a key from one
    next to a certificate from the other.
    """
    descriptor = os.open(home, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with suppress(OSError):  # Some network file systems cannot lock a directory.
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _name_folder(file: Path) -> None:
    """Add the `certs` setting to cluster.toml, and leave the rest of the file unchanged."""
    text, line = file.read_text("utf-8-sig"), f'certs = "{_FOLDER}"'
    if _CLUSTER.search(text):
        text = _CLUSTER.sub(lambda found: f"{found[0]}\n{line}", text, count=1)
    else:
        text = f"{text.rstrip()}\n\n[cluster]\n{line}\n"
    config.parse(text, str(file))
    write_file(file, text)
