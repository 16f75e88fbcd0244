"""What a platform's probes ask a node (`--health-port`): `/livez`, does its agent work; `/readyz`, does it take part.

Neither asks the broker: while that is away nodes train on, and must not be restarted for it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from http import HTTPStatus

from reknit.worker.agent.decision.state import State

_PATIENCE = 5.0  # seconds that a request may take to come


def answer(state: State, path: str) -> tuple[HTTPStatus, str]:
    """Return status and text. A worker that still learns is no member: nobody may be evicted on account of it."""
    if path == "/livez":
        return HTTPStatus.OK, state.mode
    if path != "/readyz":
        return HTTPStatus.NOT_FOUND, "there are /livez and /readyz"
    if state.mode != "running":
        return HTTPStatus.SERVICE_UNAVAILABLE, state.mode
    if any(p.phase == "alive" and (p.member or p.leasing) and not p.leaving for p in state.places):
        return HTTPStatus.OK, "takes part"
    return HTTPStatus.SERVICE_UNAVAILABLE, "none of its workers is in the world"


async def serve(host: str, port: int, state: Callable[[], State], say: Callable[[str], None]) -> None:
    """Answer until cancelled, on the agent's own loop: an agent that hangs answers nothing."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _PATIENCE)
            status, text = answer(state(), request.decode("latin-1").partition(" ")[2].partition(" ")[0])
            writer.write(f"HTTP/1.0 {status.value} {status.phrase}\r\n\r\n{text}\n".encode())

    try:
        server = await asyncio.start_server(respond, host, port)
    except OSError as error:
        say(f"probes get no answer: {error.strerror or error}; give another --health-port")
        return
    await server.serve_forever()
