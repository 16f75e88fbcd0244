"""Runs a command of the user's: for alerts, and for further nodes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path

from reknit.config.child_process_env import ENDPOINT

_SHOWN = 200  # characters of what a failed command said last


async def run(
    words: Sequence[str], *, patience: float, told: bytes = b"", unset: Sequence[str] = (), **env: str
) -> str:
    """Run a command to its end and return what it has printed; what it leaves running goes on.

    Args:
        words: the program and its arguments.
        patience: seconds that it may take.
        told: what it reads from stdin.
        unset: variables that it does not get.
        env: further variables.

    Raises:
        OSError: it cannot be run, took too long and was ended, or ended with another code than 0; with its last words.
    """
    name = Path(words[0]).name
    # files, not pipes: what the command leaves running may keep them
    with tempfile.TemporaryFile() as lines, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as said:
        lines.write(told)
        lines.seek(0)
        try:
            process = await asyncio.create_subprocess_exec(
                *words,
                stdin=lines,
                stdout=out,
                stderr=said,
                # the endpoint holds a password
                env={key: value for key, value in os.environ.items() if key not in (ENDPOINT, *unset)} | env,
                start_new_session=True,
            )
        except ValueError as error:  # a null byte in what it is told
            raise OSError(f"{name} cannot be run: {error}") from error
        try:
            code = await asyncio.wait_for(process.wait(), patience)
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            raise OSError(f"{name} took more than {patience:.0f} s and was ended") from None
        if code:
            said.seek(0)
            last = said.read().decode(errors="replace").strip().rpartition("\n")[2][:_SHOWN]
            raise OSError(f"{name} ended with {code}" + (f": {last}" if last else ""))
        out.seek(0)
        return out.read().decode(errors="replace")
