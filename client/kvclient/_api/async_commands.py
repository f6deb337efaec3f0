"""The low-level call for data commands, on which the containers are built."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeVar

from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.commands import Argument, request_of
from kvclient._calls.keyspace_view import KeyspaceView
from kvclient._calls.pipeline import Pipeline
from kvclient.errors import KVError, PartialFailure, Unavailable, Uncertain, unrepeatable

T = TypeVar("T")


class AsyncCommands(KeyspaceView[AsyncConnection]):
    """The method of keyspaces that runs Redis data commands."""

    async def run_commands(
        self,
        commands: Iterable[Iterable[Argument]],
        *,
        repeat_writes: bool = True,
        timeout: float | None = None,
    ) -> list[Any]:
        """Run Redis data commands in order, such as `[("HSET", "h", "f", 1), ("HGETALL", "h")]`.

        The commands go to a replica of the first key. Each is stored on its own, and one that fails
        does not stop the later ones. To store several writes together, send a script with EVAL.
        The commands use the keyspace's r and w, and not the session. If a node fails, another one
        is tried, unless that could apply a write such as LTRIM twice.

        Args:
            commands: Up to 1,024 commands, each a sequence of bytes, str, int or float. Only the
                first may be a blocking one.
            repeat_writes: Whether writes such as HSET, SADD and DEL are sent again if their outcome
                is unknown. Among several writes, a count then describes only the last attempt.
            timeout: Seconds for the whole call, including retries. It must be longer than a
                blocking command is to wait. Defaults to the client's timeout.

        Returns:
            The reply to each command, as in RESP 3: bytes, int, float, None, a list, a dict, or a
            str for a status such as OK.

        Raises:
            WrongType: The key of the only command has another type.
            InvalidRequest: The only command is unknown, malformed or not a data command.
            Uncertain: The only command may have been applied. Its `retry_safe` says whether it can
                be repeated, and `resolve` completes it if the call could have been retried.
            KVError: The only command failed in another way.
            PartialFailure: Some of several commands failed. `results` has the reply or the error
                of each command, by its position.
        """
        pipeline = Pipeline(request_of(self._name, commands), repeat_writes=repeat_writes)
        return await self._complete(pipeline, partial(_replies, pipeline), timeout)

    async def _complete(
        self, pipeline: Pipeline, convert: Callable[[list[Any]], T], timeout: float | None
    ) -> T:
        """Run a pipeline and convert its results. If that raises Uncertain, it can be resolved."""
        try:
            try:
                results = await self._connection.run_pipeline(pipeline, timeout)
            except Unavailable as error:  # A forked child could not connect.
                if not pipeline.may_have_applied:
                    raise
                raise unrepeatable(Uncertain(str(error), replies=error.replies)) from error
            return convert(results)
        except Uncertain as error:
            if pipeline.can_resume:
                error.resolver = partial(self._complete, pipeline, convert)
            raise


def _replies(pipeline: Pipeline, results: list[Any]) -> list[Any]:
    """Return the results of `run_commands`, or raise their errors."""
    if not any(isinstance(each, KVError) for each in results):
        return results
    if len(results) == 1:
        raise results[0]
    failure = PartialFailure(dict(enumerate(results)))
    failure.args = (failure.args[0].replace("keys", "commands", 1),)
    failure.retry_safe &= pipeline.is_repeatable(results)
    raise failure
