"""Runs the user-configured commands that deliver alerts and provide nodes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence
from pathlib import Path

from reknit._utils import memfd
from reknit.config.child_process_env import ENDPOINT

_MAX_ERROR_LENGTH = 200  # Maximum number of characters of stderr in an error message.


async def run(
    argv: Sequence[str],
    *,
    timeout_seconds: float,
    stdin: bytes = b"",
    unset: Sequence[str] = (),
    **env: str,
) -> str:
    """Run a command and return its standard output.

    Background processes that it starts keep running.

    Args:
        argv: The program and its arguments.
        timeout_seconds: How long the command may run before it is killed.
        stdin: The command's standard input.
        unset: Environment variables to remove.
        env: Environment variables to add.

    Raises:
        OSError: If the command cannot be started, times out, or exits with a nonzero code. In the
            last case, the message includes the last line of stderr.
    """
    name = Path(argv[0]).name
    # Use memory files instead of pipes, which background processes of the command could keep open.
    with (
        os.fdopen(memfd.create("reknit-command"), "w+b") as input_file,
        os.fdopen(memfd.create("reknit-command"), "w+b") as out,
        os.fdopen(memfd.create("reknit-command"), "w+b") as error_file,
    ):
        input_file.write(stdin)
        input_file.seek(0)
        try:
            process = await asyncio.create_subprocess_exec(
                *argv,
                stdin=input_file,
                stdout=out,
                stderr=error_file,
                # The endpoint variable contains the broker's password.
                env={
                    key: value for key, value in os.environ.items() if key not in (ENDPOINT, *unset)
                }
                | env,
                start_new_session=True,
            )
        except ValueError as error:  # An argument contains a null byte.
            raise OSError(f"failed to run {name}: {error}") from error
        try:
            code = await asyncio.wait_for(process.wait(), timeout_seconds)
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            raise OSError(
                f"{name} timed out after {timeout_seconds:.0f} s and was killed"
            ) from None
        if code:
            error_file.seek(0)
            last = (
                error_file.read()
                .decode(errors="replace")
                .strip()
                .rpartition("\n")[2][:_MAX_ERROR_LENGTH]
            )
            raise OSError(f"{name} exited with code {code}" + (f": {last}" if last else ""))
        out.seek(0)
        return out.read().decode(errors="replace")
