"""A command of the user's own: `command:/path/to/script`."""

from __future__ import annotations

import shlex

from reknit.runtime.errors import UsageError
from reknit.services.monitor import user_command

from .provider import Wanted

PATIENCE = 120.0  # seconds that it may take


class Command:
    """Runs the command as `COMMAND JOB NODES`, with the names of the nodes that are there in `REKNIT_NODES_THERE`."""

    def __init__(self, command: str) -> None:
        try:
            self._words = shlex.split(command)
        except ValueError as error:
            raise UsageError(f"{command!r} is no command: {error}", hint="write it as for a shell") from error

    async def provide(self, wanted: Wanted) -> tuple[str, ...]:
        """See `Provider`; whatever the command leaves running goes on."""
        words = (*self._words, wanted.job, str(wanted.nodes))
        await user_command.run(words, patience=PATIENCE, REKNIT_NODES_THERE=" ".join(wanted.there))
        return ()
