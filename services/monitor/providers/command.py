"""A node provider that runs a user-defined command, configured as `command:/path/to/script`."""

from __future__ import annotations

import shlex

from reknit._utils.errors import UsageError
from reknit.services.monitor import user_command

from .provider import ProviderRequest

COMMAND_TIMEOUT = 120.0  # Seconds.


class Command:
    """Scales a job by running `COMMAND JOB NODES`.

    The variable `REKNIT_NODES_CURRENT` holds the names of the current nodes.
    """

    def __init__(self, command: str) -> None:
        try:
            self._argv = shlex.split(command)
        except ValueError as error:
            raise UsageError(
                f"invalid provider command {command!r}: {error}",
                hint="use shell syntax for quoting",
            ) from error

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Run the user's scaling command for the requested number of nodes.

        The command's background processes keep running. The result is empty, because this provider
        selects no surplus nodes for the caller to drain.
        """
        argv = (*self._argv, request.job, str(request.nodes))
        current = " ".join(request.current_nodes)
        await user_command.run(argv, timeout_seconds=COMMAND_TIMEOUT, REKNIT_NODES_CURRENT=current)
        return ()
