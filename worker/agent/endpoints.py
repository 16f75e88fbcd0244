"""The requests that an agent serves: HTTP health probes, the ownership of its node name, and worker output."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from http import HTTPStatus

import msgspec

from reknit.bus.bus import Bus
from reknit.config.worker_log_tail import newest_lines, service_of
from reknit.events.subjects import valid_name
from reknit.runtime.errors import ControlPlaneUnreachable, UsageError

from .decision.state import State

# ---------------------------------------------------------------------------------------- Health probes (--health-port)
# Neither asks the broker: while that is away nodes train on, and must not be restarted for it.


_PROBE_READ_TIMEOUT = 5.0  # seconds that a request may take to come


def probe_response(state: State, path: str) -> tuple[HTTPStatus, str]:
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


async def serve_probes(host: str, port: int, state: Callable[[], State], say: Callable[[str], None]) -> None:
    """Answer until cancelled, on the agent's own loop: an agent that hangs answers nothing."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _PROBE_READ_TIMEOUT)
            status, text = probe_response(state(), request.decode("latin-1").partition(" ")[2].partition(" ")[0])
            writer.write(f"HTTP/1.0 {status.value} {status.phrase}\r\n\r\n{text}\n".encode())

    try:
        server = await asyncio.start_server(respond, host, port)
    except OSError as error:
        say(f"probes get no answer: {error.strerror or error}; give another --health-port")
        return
    await server.serve_forever()


# ------------------------------------------------------------------------------------------- Ownership of the node name
# An agent answers for its name as long as it is connected, and asks before it joins. Nobody there, which the broker
# knows at once, or nobody that answers in time (stopped, hung, cut off): the name is free, and whoever had it leaves as
# soon as it reads that another one has joined. One that is on its way out is waited for.


OWNER_TIMEOUT = 2.0
"""Seconds that a living agent may take to answer; a free name costs none of them."""
OWNER_POLL_INTERVAL = 0.1
"""Seconds between two questions to one that leaves."""


class Owner(msgspec.Struct, frozen=True):
    """Who has a name."""

    who: str  # in words
    leaving: bool = False  # it is on its way out


def _service(job: str) -> str:
    return f"agent-{job}"


async def check_name_is_free(bus: Bus, job: str, node: str, say: Callable[[str], None]) -> None:
    """Return once nobody that lives has the node's name; who has it and does not leave is a `UsageError`."""
    said = False
    while (owner := await _owner(bus, job, node)) is not None:
        if not owner.leaving:
            raise UsageError(
                f"node {node!r} takes part in job {job!r} already: {owner.who}",
                hint="give this one another name with --node, or end that one first",
            )
        if not said:
            said = True
            say(f"waiting for the {owner.who}, which is on its way out")
        await asyncio.sleep(OWNER_POLL_INTERVAL)


async def _owner(bus: Bus, job: str, node: str) -> Owner | None:
    try:
        answer = await bus.ask(_service(job), node, timeout=OWNER_TIMEOUT)
        return msgspec.json.decode(answer, type=Owner) if answer is not None else None
    except (ControlPlaneUnreachable, msgspec.MsgspecError):
        return None  # it does not answer, or nothing of sense: then it does not keep the name


async def serve_name(bus: Bus, job: str, node: str, host: str, leaving: Callable[[], bool]) -> None:
    """Answer for the name from now on."""
    who = f"agent pid {os.getpid()} on {socket.gethostname()} ({host})"

    async def answer(_question: bytes) -> bytes:
        return msgspec.json.encode(Owner(who, leaving()))

    await bus.serve(_service(job), node, answer)


# -------------------------------------------------------------------------------------- Worker output for the dashboard


async def serve_output(bus: Bus, job: str, node: str, folder: str) -> None:
    """Answer from now on."""

    async def tell(question: bytes) -> bytes:
        worker = valid_name(question.decode(errors="replace"), "worker")
        return await asyncio.to_thread(newest_lines, folder, worker) if folder else b""

    await bus.serve(service_of(job), node, tell)
