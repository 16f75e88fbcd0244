"""Lets a rank report the world sizes at which its job can run. See docs/design/resizing.md."""

from __future__ import annotations

import sys
import threading
from contextlib import suppress

from reknit._utils.errors import UsageError
from reknit.events import UsableSizes
from reknit.job.run.sizes import describe_unusable

from . import agent_channel

_reported: dict[str, UsableSizes | None] = {}


def report(source: str, usable: UsableSizes | None, *, world_size: int) -> None:
    """Restrict the job to some world sizes.

    All ranks call this with equal arguments, but it is not collective.

    If the current size is not usable, this function does not return. The job then restarts at a
    usable size, waits for one, or fails if none is possible.

    Args:
        source: Names the restriction. The job uses only the sizes that the latest reports of all
            sources allow.
        usable: The sizes, or None to lift the restriction.
        world_size: The current number of ranks.

    Raises:
        UsageError: If the current size is not usable, and this process is not a rank in restart
            mode.
    """
    agent = agent_channel.to_agent()
    if usable is not None and world_size not in usable.sizes:
        if agent is None:
            raise UsageError(
                describe_unusable(usable, world_size),
                hint="start the job with a usable number of ranks",
            )
        for stream in (sys.stdout, sys.stderr):
            # The script may have replaced or closed it.
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
        agent_channel.send(agent, agent_channel.SizesRestricted(source, usable, ends_attempt=True))
        # The agent kills this rank. An exception would let the script save a state that has not
        # been restored.
        threading.Event().wait()

    is_repeated = source in _reported and _reported[source] == usable
    if agent is not None and not is_repeated:
        _reported[source] = usable
        agent_channel.send(agent, agent_channel.SizesRestricted(source, usable))
