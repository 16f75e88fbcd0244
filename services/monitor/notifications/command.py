"""Runs a command of the user's for alerts."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Sequence

from reknit.services.monitor import user_command

from .formats import headline, text
from .notice import Notice
from .sender import DeliveryError

TIMEOUT = 30.0


def running(command: str) -> Callable[[Sequence[Notice]], Awaitable[None]]:
    """Return what runs a shell command: `$1` is a headline, `$2` a text, stdin has one line of JSON an alert.

    What it exits with other than 0, or what runs for more than 30 s, has failed, and is tried again.
    """

    async def tell(notices: Sequence[Notice]) -> None:
        words = ("/bin/sh", "-c", command, "reknit-alert", headline(notices), text(notices))
        lines = "".join(json.dumps(notice.plain()) + "\n" for notice in notices).encode()
        try:
            await user_command.run(words, patience=TIMEOUT, told=lines)
        except OSError as error:
            raise DeliveryError(str(error)) from error

    return tell
