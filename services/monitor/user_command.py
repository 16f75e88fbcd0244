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
    # The endpoint variable contains the broker's password.
    inherited = {key: value for key, value in os.environ.items() if key not in (ENDPOINT, *unset)}

    # Use memory files instead of pipes, which background processes of the command could keep open.
    with (
        os.fdopen(memfd.create("reknit-command"), "w+b") as input_file,
        os.fdopen(memfd.create("reknit-command"), "w+b") as output_file,
        os.fdopen(memfd.create("reknit-command"), "w+b") as error_file,
    ):
        input_file.write(stdin)
        input_file.seek(0)
        try:
            process = await asyncio.create_subprocess_exec(
                *argv,
                stdin=input_file,
                stdout=output_file,
                stderr=error_file,
                env=inherited | env,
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
            stderr = error_file.read().decode(errors="replace").strip()
            message = f"{name} exited with code {code}"
            if stderr:
                last_line = stderr.rpartition("\n")[2]
                message += f": {last_line[:_MAX_ERROR_LENGTH]}"
            raise OSError(message)
        output_file.seek(0)
        return output_file.read().decode(errors="replace")
