"""Calls the commands and HTTP servers that receive alerts and provide nodes.

Every failure raises `OSError`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

from reknit._utils import memfd
from reknit.config.child_process_env import ENDPOINT

MAX_ERROR_LENGTH = 200


async def run_command(
    argv: Sequence[str],
    *,
    timeout: float,
    stdin: bytes = b"",
    unset: Sequence[str] = (),
    **env: str,
) -> str:
    """Run a command and return its output. Background processes that it starts keep running."""
    name = Path(argv[0]).name
    # The endpoint variable contains the broker's password.
    inherited = {key: value for key, value in os.environ.items() if key not in (ENDPOINT, *unset)}
    # Background processes of the command could keep pipes open.
    with _memory_file() as source, _memory_file() as output, _memory_file() as errors:
        source.write(stdin)
        source.seek(0)
        try:
            process = await asyncio.create_subprocess_exec(
                *argv,
                stdin=source,
                stdout=output,
                stderr=errors,
                env=inherited | env,
                start_new_session=True,
            )
            code = await asyncio.wait_for(process.wait(), timeout)
        except ValueError as error:  # An argument contains a null byte.
            raise OSError(f"failed to run {name}: {error}") from error
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            raise OSError(f"{name} timed out after {timeout:.0f} s and was killed") from None
        if code:
            last_line = _read(errors).strip().rpartition("\n")[2]
            cause = f": {last_line[:MAX_ERROR_LENGTH]}" if last_line else ""
            raise OSError(f"{name} exited with code {code}{cause}")
        return _read(output)


def _memory_file() -> BinaryIO:
    return os.fdopen(memfd.create("reknit-command"), "w+b")


def _read(file: BinaryIO) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


def send_json(
    method: str,
    url: str,
    body: object,
    headers: dict[str, str],
    *,
    timeout: float,
    context: ssl.SSLContext | None = None,
    use_proxy: bool = False,
) -> None:
    """Send a blocking request to a URL whose scheme the caller has validated.

    Any status other than 2xx raises `HTTPError`. No error message contains the URL, which may be a
    secret.
    """
    # The start of a job does not need these modules.
    from http.client import HTTPException  # noqa: PLC0415
    from urllib import request as http  # noqa: PLC0415

    # The default opener would follow a redirect with a GET that has no body.
    opener = http.OpenerDirector()
    for handler in (
        http.ProxyHandler(None if use_proxy else {}),
        http.HTTPHandler(),
        http.HTTPSHandler(context=context),
        http.UnknownHandler(),
        http.HTTPErrorProcessor(),
        http.HTTPDefaultErrorHandler(),
    ):
        opener.add_handler(handler)
    headers = {"Content-Type": "application/json"} | headers
    try:
        request = http.Request(url, json.dumps(body).encode(), headers, method=method)  # noqa: S310
        opener.open(request, timeout=timeout).close()
    except ConnectionError:  # `RemoteDisconnected` is also an `HTTPException`.
        raise
    except (HTTPException, ValueError) as error:
        raise OSError(f"invalid URL or HTTP response ({type(error).__name__})") from None
