"""The HTTP routes of the dashboard. `access` decides which requests reach them.

| Path | Response |
|---|---|
| `/`, `/page/…` | The static files. |
| `/stream?job=` | Server-sent events: one `whole` snapshot, followed by `patch` events. |
| `/charts?job=&since=&until=&most=` | The time series of the current run, as columns. |
| `/change?job=&generation=` | The spans of one membership change. |
| `/report?job=` | The goodput, the incidents and the advice, as in `reknit report --json`. |
| `/runs?job=` | The loss of each run, by step. |
| `/output?job=&worker=` | The latest output of a worker. |
| `POST /ask` | Requests a drain, scale, checkpoint or stop. |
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

from reknit._utils.errors import ReknitError
from reknit._utils.state_files import read_tail, service_of
from reknit.bus.bus import Bus
from reknit.config.home import Home
from reknit.events import Event
from reknit.services.monitor.state import View

from .actions import action_to_event, read
from .event_stream import JobStream, messages
from .snapshot import curves, runs, snapshot, spans, state_of

_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}
MAX_STREAMS = 16  # Maximum number of jobs whose latest snapshot is cached.
_UNCACHED = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}


@dataclasses.dataclass(frozen=True, slots=True)
class Jobs:
    """The interface through which the dashboard reads and controls jobs.

    Attributes:
        views: Returns the state of each job, by name.
        clock: Returns the time on the clock that the views use.
        publish: Publishes an event for a job. None if the dashboard is read-only.
        output: Returns the latest output of a worker.
        live: False if the jobs are not running, and only their event log is available.
    """

    views: Callable[[], Mapping[str, View]]
    clock: Callable[[], float]
    publish: Callable[[str, Event], Awaitable[object]] | None = None
    output: Callable[[View, str], Awaitable[str]] | None = None
    live: bool = True


def routes(jobs: Jobs) -> list[Route]:
    """Return the HTTP routes of the dashboard."""
    handlers = _Handlers(jobs)
    return [
        Route("/", handlers.file),
        Route("/page/{name:path}", handlers.file),
        Route("/stream", handlers.stream),
        Route("/charts", handlers.charts),
        Route("/change", handlers.change),
        Route("/report", handlers.report),
        Route("/runs", handlers.runs),
        Route("/output", handlers.output),
        Route("/ask", handlers.ask, methods=["POST"]),
    ]


def _read_static_files() -> dict[str, bytes]:
    """Return the contents of the static files, by their path below `/page/`."""
    package = files("reknit.services.monitor.dashboard")
    contents = {}
    for prefix, directory in (("", "static"), ("vendor/", "static/vendor")):
        for file in package.joinpath(directory).iterdir():
            if file.is_file():
                contents[prefix + file.name] = file.read_bytes()
    return contents


class _Handlers:
    """The request handlers. The module docstring lists the path and the response of each."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self._streams: dict[str, JobStream] = {}
        self._files = _read_static_files()

    async def file(self, request: Request) -> Response:
        name = request.path_params.get("name", "index.html")
        if name not in self._files:
            raise HTTPException(404)
        media_type = mimetypes.guess_type(name)[0] or "text/plain"
        return Response(self._files[name], media_type=media_type, headers=_HEADERS)

    def _find(self, job: str) -> View | None:
        """Return the state of the named job, or of the latest job if the name is empty."""
        views = self._jobs.views()
        if job:
            return views.get(job)
        return max(views.values(), key=lambda view: view.history.started, default=None)

    def _snapshot(self, job: str) -> dict[str, Any]:
        view = self._find(job)
        if view is None:
            return {}
        now = self._jobs.clock() if self._jobs.live else None
        return snapshot(view, now)

    def _states(self) -> dict[str, str]:
        return {
            name: state_of(view.status, has_heartbeats=self._jobs.live)
            for name, view in self._jobs.views().items()
        }

    def _view(self, request: Request) -> View:
        view = self._find(request.query_params.get("job", ""))
        if view is None:
            raise HTTPException(404, "job not found")
        return view

    # ----------------------------------------------------------------------------- Read-only routes

    async def stream(self, request: Request) -> Response:
        job = request.query_params.get("job", "")
        if job:
            self._view(request)  # Responds with 404 if the job does not exist.
        stream = self._streams.get(job)
        if stream is None:
            # Clients that use the evicted stream keep their reference to it.
            if len(self._streams) >= MAX_STREAMS:
                self._streams.pop(next(iter(self._streams)))
            stream = JobStream(lambda: self._snapshot(job), self._states)
            self._streams[job] = stream
        return StreamingResponse(
            messages(stream, self._jobs.clock), media_type="text/event-stream", headers=_UNCACHED
        )

    async def charts(self, request: Request) -> Response:
        query = request.query_params
        try:
            since = float(query.get("since", 0))
            until = float(query.get("until", math.inf))
            max_points = int(query.get("most", 600))
        except ValueError:
            raise HTTPException(
                400, "the parameters 'since', 'until' and 'most' must be numbers"
            ) from None
        return JSONResponse(
            curves(self._view(request).history, since, until, max_points), headers=_UNCACHED
        )

    async def change(self, request: Request) -> Response:
        history = self._view(request).history
        try:
            generation = int(request.query_params.get("generation", ""))
        except ValueError:
            return JSONResponse([], headers=_UNCACHED)
        return JSONResponse(spans(history, generation), headers=_UNCACHED)

    async def report(self, request: Request) -> Response:
        view = self._view(request)
        if view.is_abridged:
            return JSONResponse(
                {"error": "the monitor is still reading the job's history"}, 503, headers=_UNCACHED
            )
        return JSONResponse(
            view.report() | {"state": state_of(view.status, has_heartbeats=self._jobs.live)},
            headers=_UNCACHED,
        )

    async def runs(self, request: Request) -> Response:
        view = self._view(request)
        return JSONResponse(runs(view.history, view.status), headers=_UNCACHED)

    # --------------------------------------------------------- Routes that require the access token

    async def output(self, request: Request) -> Response:
        view = self._view(request)
        worker = request.query_params.get("worker", "")
        if worker not in view.status.workers or self._jobs.output is None:
            raise HTTPException(404, "worker not found")
        return Response(
            await self._jobs.output(view, worker), media_type="text/plain", headers=_UNCACHED
        )

    async def ask(self, request: Request) -> Response:
        if self._jobs.publish is None:
            return JSONResponse(
                {"error": "the dashboard is read-only because the job is not running"}, 409
            )
        try:
            action = read(await request.body())
            view = self._jobs.views().get(action.job)
            if view is None:
                raise HTTPException(404, "job not found")
            event, message = action_to_event(action, view.status)
            await self._jobs.publish(action.job, event)
        except ReknitError as error:
            return JSONResponse({"error": str(error), "hint": error.hint}, 409)
        return JSONResponse({"message": message})


# ------------------------------------------------------------------------------------ Worker output


AGENT_TIMEOUT = 1.5  # Seconds to wait for the agent's reply.


async def worker_output(bus: Bus | None, view: View, worker: str) -> str:
    """Return the latest output of a worker.

    The output is requested from the worker's agent. If `bus` is None or the agent does not reply,
    it is read from the local log file, or else from the worker's exit event.
    """
    worker_status = view.status.workers[worker]
    output: bytes | None = None
    if bus is not None and worker_status.node:
        try:
            output = await bus.request_once(
                service_of(view.job), worker_status.node, worker.encode(), timeout=AGENT_TIMEOUT
            )
        except ReknitError:
            output = None
    if not output:
        directory = Home.at(os.environ.get("REKNIT_HOME", "")).job(view.job).logs
        output = await asyncio.to_thread(read_tail, directory, worker)
    if output:
        return output.decode(errors="replace")
    if worker_status.exit is None:
        return ""
    if worker_status.exit.error is None:
        return worker_status.exit.stderr_tail
    return worker_status.exit.error.traceback
