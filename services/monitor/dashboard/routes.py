"""The web application. `access` decides which requests reach its routes.

| Path | Response |
|---|---|
| `/`, `/page/…` | The static files. |
| `/stream?job=` | Server-sent events: one `whole` snapshot, followed by `patch` events. |
| `/charts?job=&since=&until=&most=` | The curves of the current training, as columns. |
| `/report?job=` | The goodput, the incidents and the advice, as in `reknit report --json`. |
| `/runs?job=` | The loss of each run, by step. |
| `/output?job=&worker=` | The latest output of a worker. |
| `POST /ask` | Requests a drain, scale, checkpoint or stop. |
| `/metrics`, `/livez`, `/readyz` | The Prometheus metrics and the health probes. |
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import mimetypes
import os
import re
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import uvicorn
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from reknit._utils.background_tasks import wait_for_event
from reknit._utils.errors import MALFORMED, ReknitError, UsageError
from reknit._utils.formatting import format_count
from reknit._utils.state_files import read_tail, service_of
from reknit.config.home import Home
from reknit.events import Event, JobStopRequested
from reknit.job.status import requests
from reknit.job.status.messages import HIDDEN
from reknit.job.status.model import Status
from reknit.job.status.stored import with_failure
from reknit.services.monitor.metrics import Sources
from reknit.services.monitor.state import View

from .access import AccessPolicy
from .snapshot import Json, charts, columns, patch, snapshot, state_of, stored_snapshot

UPDATE_INTERVAL = 0.25
MAX_CPU_FRACTION = 0.05  # Limits the time spent on snapshots, so large jobs update less often.
KEEP_ALIVE = 3.0  # The page regards a stream as lost after four times this long without data.
AGENT_TIMEOUT = 1.5

_STATIC = Path(__file__).with_name("static")
_PAGE_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}
_TERMINAL_CODE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
_UNCACHED = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}


class Server(uvicorn.Server):
    """A uvicorn server that runs until an event is set."""

    def __init__(self, app: ASGIApp, stop: asyncio.Event) -> None:
        config = uvicorn.Config(
            app, log_config=None, access_log=False, lifespan="off", timeout_graceful_shutdown=1
        )
        super().__init__(config)
        self._stop = stop

    async def main_loop(self) -> None:
        """Wait for the event. The inherited loop wakes up ten times per second."""
        await self._stop.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signal handling to the surrounding process."""
        yield


def application(
    sources: Sources, policy: AccessPolicy, stop: asyncio.Event | None = None
) -> ASGIApp:
    """Return the routes behind an access policy. `stop` ends each stream after a last update."""
    app = Starlette(routes=routes(sources, stop))

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        rejection = policy.check(scope["path"], Headers(scope=scope))
        handler = PlainTextResponse(rejection.message, rejection.status) if rejection else app
        await handler(scope, receive, send)

    return guarded


def routes(sources: Sources, stop: asyncio.Event | None = None) -> list[Route]:
    """Return the routes without any protection."""
    handlers = _Handlers(sources, stop or asyncio.Event())
    return [
        Route("/", handlers.file),
        Route("/page/{name:path}", handlers.file),
        Route("/stream", handlers.stream),
        Route("/charts", handlers.charts),
        Route("/report", handlers.report),
        Route("/runs", handlers.runs),
        Route("/output", handlers.output),
        Route("/ask", handlers.act, methods=["POST"]),
        Route("/metrics", handlers.metrics),
        Route("/livez", PlainTextResponse("alive\n")),
        Route("/readyz", handlers.readiness),
    ]


class _Handlers:
    """All handlers are coroutines, because another thread must not read a view while it changes."""

    def __init__(self, sources: Sources, stop: asyncio.Event) -> None:
        self._sources = sources
        self._stop = stop
        self._snapshots: dict[str, Json] = {}  # The browsers that display a job share its snapshot.
        self._files = {
            str(file.relative_to(_STATIC)): file.read_bytes() for file in _STATIC.rglob("*.*")
        }

    def _find(self, job: str) -> View | None:
        """Return the view of a job, or of the latest job if the name is empty."""
        views = self._sources.views()
        if job:
            return views.get(job)
        return max(views.values(), key=lambda view: view.history.started, default=None)

    def _view(self, request: Request) -> View:
        if view := self._find(request.query_params.get("job", "")):
            return view
        raise HTTPException(404, "job not found")

    def _now(self) -> float | None:
        return None if self._sources.bus is None else self._sources.clock()

    def _state(self, view: View) -> str:
        return state_of(view, self._now())[0]

    async def file(self, request: Request) -> Response:
        name = request.path_params.get("name", "index.html")
        if name not in self._files:
            raise HTTPException(404)
        media_type = mimetypes.guess_type(name)[0] or "text/plain"
        return Response(self._files[name], media_type=media_type, headers=_PAGE_HEADERS)

    async def stream(self, request: Request) -> Response:
        job = self._view(request).job if request.query_params.get("job") else ""
        return StreamingResponse(
            self._updates(job), media_type="text/event-stream", headers=_UNCACHED
        )

    async def _updates(self, job: str) -> AsyncIterator[str]:
        sent: Json = {}
        idle_seconds = 0.0
        is_last = False
        while not is_last:
            is_last = self._stop.is_set()
            current = self._snapshots.get(job)
            if current is None or is_last:
                current = self._take_snapshot(job)
            if current is not sent and (changes := patch(sent, current)):
                yield f"event: {'patch' if sent else 'whole'}\ndata: {json.dumps(changes)}\n\n"
                idle_seconds = 0.0
            elif idle_seconds >= KEEP_ALIVE:
                yield ": keep-alive\n\n"
                idle_seconds = 0.0
            sent = current
            await wait_for_event(self._stop, UPDATE_INTERVAL)
            idle_seconds += UPDATE_INTERVAL

    def _take_snapshot(self, job: str) -> Json:
        started = time.perf_counter()
        fields = {"jobs": {name: self._state(view) for name, view in self._sources.views().items()}}
        if stored := self._sources.replacement():
            fields = {"jobs": {stored.summary.job: stored.summary.state}} | stored_snapshot(stored)
        elif view := self._find(job):
            fields |= snapshot(view, self._now())
        self._snapshots[job] = fields
        lifetime = max(UPDATE_INTERVAL, (time.perf_counter() - started) / MAX_CPU_FRACTION)
        asyncio.get_running_loop().call_later(lifetime, self._snapshots.pop, job, None)
        return fields

    async def charts(self, request: Request) -> Response:
        query = request.query_params
        try:
            since = float(query.get("since", 0))
            until = float(query.get("until", math.inf))
            max_points = int(query.get("most", 600))
        except ValueError:
            message = "the parameters 'since', 'until' and 'most' must be numbers"
            raise HTTPException(400, message) from None
        view = self._sources.replacement() or self._view(request)
        return _json(charts(view.history, since, until, max_points))

    async def report(self, request: Request) -> Response:
        if stored := self._sources.replacement():
            return _json(stored.report)
        view = self._view(request)
        if view.status.is_abridged:
            return _json({"error": "the monitor is still reading the job's history"}, 503)
        return _json(view.report() | {"state": self._state(view)})

    async def runs(self, request: Request) -> Response:
        if stored := self._sources.replacement():
            runs = list(stored.stored.charts.runs.items())
        else:
            view = self._view(request)
            runs = view.history.runs(view.status)
        return _json({run: columns(loss) for run, (_, loss) in runs if loss})

    async def output(self, request: Request) -> Response:
        name = request.query_params.get("worker", "")
        if view := self._sources.replacement():
            output, failures = view.stored.output, view.stored.failure_output
            text = with_failure(output.get(name, ""), failures.get(name, ""))
            if HIDDEN in (output.get(name), failures.get(name)) or not text:
                text = f"--- {view.gaps or 'No output of this worker is stored'} ---"
        else:
            text = await self._live_output(self._view(request), name)
        return PlainTextResponse(_TERMINAL_CODE.sub("", text), headers=_UNCACHED)

    async def _live_output(self, view: View, name: str) -> str:
        """Try the worker's agent, the local log file, the stored history and the exit event."""
        worker = view.status.workers.get(name)
        if not worker and all(name != each.worker for each in view.earlier_workers()):
            raise HTTPException(404, "worker not found")
        reply = None
        if self._sources.bus and worker and worker.node:
            with contextlib.suppress(ReknitError):
                reply = await self._sources.bus.request_once(
                    service_of(view.job), worker.node, name.encode(), timeout=AGENT_TIMEOUT
                )
        directory = Home.at(os.getenv("REKNIT_HOME", "")).job(view.job).logs
        data = reply or (await asyncio.to_thread(read_tail, directory, name) if worker else b"")
        text = data.decode(errors="replace") if data else view.output.get(name, "")
        if not text and worker and (exited := worker.exit):
            text = exited.error.traceback if exited.error else exited.stderr_tail
        text = with_failure(text, view.history.failure_output.get(name, ""))
        if reply is None and not data:
            detail = "These are its last known lines" if text else "None of its output is known"
            if not text and view.earlier and view.earlier.output.get(name) == HIDDEN:
                detail = "Its stored output needs the secret with which it ran, in REKNIT_SECRET"
            text = f"--- The worker's node is unreachable. {detail}. ---\n{text}"
        return text

    async def act(self, request: Request) -> Response:
        if self._sources.replacement():
            return _json({"error": "the dashboard is read-only without the job's broker"}, 409)
        if not self._sources.bus:
            return _json(
                {"error": "the dashboard is read-only because the job is not running"}, 409
            )
        if not self._sources.is_ready():  # The views may still show an earlier run.
            problem = "the monitor has lost the broker, or is still reading the event log"
            return _json({"error": problem, "hint": "try again in a moment"}, 503)
        try:
            action = read_action(await request.body())
            view = self._sources.views().get(action.job)
            if not view:
                return _json({"error": f"the monitor knows no job {action.job!r}"}, 404)
            event, message = _to_event(action, view.status)
            await self._sources.bus.publish(action.job, event)
        except ReknitError as error:
            return _json({"error": str(error), "hint": error.hint}, 409)
        return _json({"message": message})

    async def metrics(self, request: Request) -> Response:
        registry = CollectorRegistry()
        registry.register(self._sources)
        encode, content_type = choose_encoder(request.headers.get("accept", ""))
        return Response(encode(registry), headers={"Content-Type": content_type})

    async def readiness(self, _request: Request) -> Response:
        if self._sources.is_ready():
            return PlainTextResponse("ready\n")
        return PlainTextResponse("not ready\n", 503)


def _json(content: Json, status: int = 200) -> Response:
    return JSONResponse(content, status, _UNCACHED)


class ActionRequest(msgspec.Struct):
    """The JSON body of a request for an action."""

    job: str
    run: str  # The run that the user was looking at.
    action: str
    target: str = ""  # The node or worker to drain.
    workers: int = 0  # The number of workers to scale to.


def read_action(body: bytes) -> ActionRequest:
    """Parse a request for an action, or raise `UsageError`."""
    try:
        return msgspec.json.decode(body, type=ActionRequest)
    except MALFORMED as error:
        raise UsageError(f"invalid request: {error}") from error


def _to_event(request: ActionRequest, status: Status) -> tuple[Event, str]:
    """Return the event that carries out an action, and a confirmation for the user."""
    if request.run != status.run:
        raise UsageError(
            f"that run of job {status.job!r} has ended, and another run has started",
            hint="nothing was changed; repeat the request if you intend it for the new run",
        )
    if status.finished:
        raise UsageError(f"job {status.job!r} has already finished: {status.finished.outcome}")
    if not status.spec or status.interrupted:
        raise UsageError(f"job {status.job!r} is not running")
    reason = "requested on the dashboard"
    match request.action:
        case "drain" if requests.is_last_node(status, request.target):
            raise UsageError(
                f"cannot drain {request.target}: it is the last node of job {status.job}",
                hint="to end the training, use Stop",
            )
        case "drain":
            return requests.drain(status, request.target, reason), f"Draining {request.target}."
        case "scale":
            workers = format_count(request.workers, "worker")
            return requests.scale(status, request.workers), f"Scaling to {workers}."
        case "checkpoint":
            return requests.checkpoint(status, reason), "Checkpoint requested."
        case "stop":
            return JobStopRequested(reason=reason), f"Stopping {status.job}."
    raise UsageError(f"unknown dashboard action {request.action!r}")
