"""The HTTP routes of the dashboard.

| path | what |
|---|---|
| `/`, `/page/…` | the page's files |
| `/stream?job=` | server-sent events: `whole`, then `patch` after `patch` |
| `/charts?job=&since=&until=&most=` | curves of the present run, as columns |
| `/change?job=&generation=` | the spans of one change of the world |
| `/runs?job=` | the loss of each run along its steps |
| `/output?job=&worker=` | the newest lines that a worker wrote; needs the token |
| `POST /ask` | drain, scale, checkpoint, stop, silence; needs the token |
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import mimetypes
import os
from collections.abc import Awaitable, Callable, Mapping
from importlib.resources import files
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from reknit.bus.bus import Bus
from reknit.config.home import Home
from reknit.config.worker_log_tail import newest_lines, service_of
from reknit.events import Event
from reknit.runtime.errors import ReknitError
from reknit.services.monitor.state import View

from .actions import event_of, read
from .auth import allows
from .event_stream import JobStream, messages
from .snapshot import curves, runs, snapshot, spans, state_of

_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}
MOST_STREAMS = 16  # jobs whose newest snapshot is kept, for the next browser
_LIVE = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}


@dataclasses.dataclass(frozen=True, slots=True)
class Jobs:
    """What the page may know and do."""

    views: Callable[[], Mapping[str, View]]  # every job
    clock: Callable[[], float]  # as the views' times
    token: str = ""  # empty: nobody may act, or read output
    publish: Callable[[str, Event], Awaitable[object]] | None = None  # None: the jobs are only read
    output: Callable[[View, str], Awaitable[str]] | None = None  # what a worker wrote last
    live: bool = True  # False: they are known from the log alone, nobody runs them
    secured: bool = False  # looking needs the token too


def routes(jobs: Jobs) -> list[Route]:
    """Return the page's routes."""
    page = _Handlers(jobs)
    return [
        Route("/", page.file),
        Route("/page/{name:path}", page.file),
        Route("/stream", page.stream),
        Route("/charts", page.charts),
        Route("/change", page.change),
        Route("/runs", page.runs),
        Route("/output", page.output),
        Route("/ask", page.ask, methods=["POST"]),
    ]


class _Handlers:
    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self._streams: dict[str, JobStream] = {}
        self._files = {
            f"{folder}{file.name}": (file.read_bytes(), mimetypes.guess_type(file.name)[0] or "text/plain")
            for folder, place in (("", "static"), ("vendor/", "static/vendor"))
            for file in files("reknit.services.monitor.dashboard").joinpath(place).iterdir()
            if file.is_file()
        }

    async def file(self, request: Request) -> Response:
        data, kind = self._files.get(request.path_params.get("name", "index.html"), (b"", ""))
        if not kind:
            raise HTTPException(404)
        return Response(data, media_type=kind, headers=_HEADERS)

    def _find(self, job: str) -> View | None:
        """Return a job; without a name the one that began last, whichever that is now."""
        views = self._jobs.views()
        return views.get(job) if job else max(views.values(), key=lambda view: view.history.began, default=None)

    def _snapshot(self, job: str) -> dict[str, Any]:
        view = self._find(job)
        return snapshot(view, self._jobs.clock() if self._jobs.live else None) if view is not None else {}

    def _states(self) -> dict[str, str]:
        return {name: state_of(view.status, live=self._jobs.live) for name, view in self._jobs.views().items()}

    def _view(self, request: Request) -> View:
        view = self._find(request.query_params.get("job", ""))
        if view is None:
            raise HTTPException(404, "there is no such job")
        return view

    # ------------------------------------------------------------------------------------------------- to look at

    async def stream(self, request: Request) -> Response:
        job = request.query_params.get("job", "")
        if job:
            self._view(request)
        stream = self._streams.get(job)
        if stream is None:
            if len(self._streams) >= MOST_STREAMS:  # whoever listens to the oldest one keeps it
                self._streams.pop(next(iter(self._streams)))
            stream = self._streams[job] = JobStream(lambda: self._snapshot(job), self._states)
        return StreamingResponse(messages(stream, self._jobs.clock), media_type="text/event-stream", headers=_LIVE)

    async def charts(self, request: Request) -> Response:
        asked = request.query_params
        try:
            since, until = float(asked.get("since", 0)), float(asked.get("until", math.inf))
            most = int(asked.get("most", 600))
        except ValueError:
            raise HTTPException(400, "since, until and most are numbers") from None
        return JSONResponse(curves(self._view(request).history, since, until, most), headers=_LIVE)

    async def change(self, request: Request) -> Response:
        generation = request.query_params.get("generation", "")
        found = spans(self._view(request).history, int(generation) if generation.isdecimal() else -1)
        return JSONResponse(found, headers=_LIVE)

    async def runs(self, request: Request) -> Response:
        view = self._view(request)
        return JSONResponse(runs(view.history, view.status), headers=_LIVE)

    # -------------------------------------------------------------------------------------- for who has the token

    async def output(self, request: Request) -> Response:
        self._check(request)
        view, worker = self._view(request), request.query_params.get("worker", "")
        if worker not in view.status.workers or self._jobs.output is None:
            raise HTTPException(404, "there is no such worker")
        return Response(await self._jobs.output(view, worker), media_type="text/plain", headers=_LIVE)

    async def ask(self, request: Request) -> Response:
        self._check(request)
        if self._jobs.publish is None:
            return JSONResponse({"error": "this page shows the log of a job: nobody runs it"}, 409)
        try:
            asked = read(await request.body())
            view = self._jobs.views().get(asked.job)
            if view is None:
                raise HTTPException(404, "there is no such job")
            event, said = event_of(asked, view.status, self._jobs.clock() + view.ahead)
            await self._jobs.publish(asked.job, event)
        except ReknitError as error:
            return JSONResponse({"error": str(error), "hint": error.hint}, 409)
        return JSONResponse({"said": said})

    def _check(self, request: Request) -> None:
        if not self._jobs.token:
            raise HTTPException(403, "this monitor was given no token: its page shows, and does not act")
        if not allows(self._jobs.token, request.headers):
            raise HTTPException(401, "this needs the page's token")


# ------------------------------------------------------------------------------------------------ The output of workers


AGENT_TIMEOUT = 1.5  # seconds for an agent to answer


async def worker_output(bus: Bus | None, view: View, worker: str) -> str:
    """Return the newest lines of a worker of the job; `bus` None: its run is over, and nobody is asked."""
    known = view.status.workers[worker]
    told: bytes | None = None
    if bus is not None and known.node:
        try:
            told = await bus.ask(service_of(view.job), known.node, worker.encode(), timeout=AGENT_TIMEOUT)
        except ReknitError:
            told = None
    if not told:
        folder = Home.at(os.environ.get("REKNIT_HOME", "")).job(view.job).logs
        told = await asyncio.to_thread(newest_lines, folder, worker)
    if told:
        return told.decode(errors="replace")
    return known.exit.stderr_tail if known.exit is not None else ""
