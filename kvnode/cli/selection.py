"""Applies the URL in --seeds or KVNODE_URL to a command's arguments.

Invariants:
- KVNODE_URL has no effect on a command that names its cluster with --seeds or --data.
- An option on the command line overrides the URL.
- A command that changes anything never guesses between KVNODE_URL and a local cluster.
"""

from __future__ import annotations

from contextlib import suppress

from kvnode.cli.arguments import Arguments
from kvnode.cli.common_flags import DEFAULT_DATA, DefaultText, DefaultTimeout
from kvnode.cli.errors import UsageError
from kvproto.text.url import VARIABLE, ClusterURL, from_environment, read_url


def select_cluster(arguments: Arguments, *, is_read_only: bool) -> None:
    """Complete the arguments of a command that has --seeds.

    Raises:
        UsageError: KVNODE_URL is invalid, or it is unclear which cluster is to be changed.
    """
    # An explicit `--data .kvnode` is equal to the default, but is another object.
    if arguments.url is None and arguments.data is DEFAULT_DATA and (text := from_environment()):
        _use_variable(arguments, text, is_read_only=is_read_only)
    url: ClusterURL | None = arguments.url
    if url is None:
        return
    given = vars(arguments)
    arguments.region = given.get("region") or url.region
    # Other commands give these options other meanings, such as the level of a new keyspace.
    if given.get("is_data_command"):
        if url.keyspace and isinstance(arguments.keyspace, DefaultText):
            arguments.keyspace = url.keyspace
        if url.timeout and isinstance(given.get("timeout"), DefaultTimeout):
            arguments.timeout, arguments.is_url_timeout = url.timeout, True
        if url.consistency and given.get("consistency") is None:
            arguments.consistency = DefaultText(url.consistency)


def _use_variable(arguments: Arguments, text: str, *, is_read_only: bool) -> None:
    try:
        url = read_url(text)
    except ValueError as fault:
        raise UsageError(f"{VARIABLE}: {fault}") from None
    arguments.url, arguments.is_from_variable = url, True
    local = _local_addresses()
    if _normalized(url.seeds) <= local:
        return  # The command also maintains the local cluster's cluster.toml and processes.
    if local and not is_read_only:
        raise UsageError(
            f"{VARIABLE} names the cluster at {url.seeds[0]}, but {DEFAULT_DATA} holds another: "
            f'pass --seeds "${VARIABLE}" or --data {DEFAULT_DATA} (nothing was changed)'
        )
    arguments.seeds = url.seeds


def _local_addresses() -> set[str]:
    """Return the addresses of the cluster in the default directory, if there is one."""
    if DEFAULT_DATA.exists():
        from kvnode.cli.cluster.local import LocalCluster  # noqa: PLC0415 (slow import)
        from kvnode.runtime.settings.config import ConfigError  # noqa: PLC0415

        with suppress(ConfigError):  # No command could use such a cluster.
            return _normalized(LocalCluster(DEFAULT_DATA).addresses)
    return set()


def _normalized(addresses: tuple[str, ...]) -> set[str]:
    return {address.lower().replace("localhost:", "127.0.0.1:") for address in addresses}
