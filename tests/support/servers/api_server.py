"""An API server of Kubernetes, as far as scaling goes: one StatefulSet with its Scale subresource, one indexed Job.

What it answers has the form that a server of 1.34 gives; it refuses what that refuses: no token, another content type,
an indexed Job whose `completions` and `parallelism` would differ.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

TOKEN = "let-me-in"
SPACE = "/namespaces/train"


class ApiServer:
    """See the module; `calls` are all that came: method, path, body."""

    def __init__(self) -> None:
        self.replicas = 1
        self.job: dict[str, Any] = {"parallelism": 1, "completions": 1, "completionMode": "Indexed"}
        self.calls: list[tuple[str, str, Any]] = []
        self.url = ""

    @contextlib.contextmanager
    def serving(self) -> Iterator[ApiServer]:
        routes = [
            Route(f"/apis/apps/v1{SPACE}/statefulsets/digits/scale", self._scale, methods=["GET", "PATCH"]),
            Route(f"/apis/batch/v1{SPACE}/jobs/digits", self._job, methods=["GET", "PATCH"]),
            Route("/{path:path}", self._none, methods=["GET", "PATCH", "PUT"]),
        ]
        server = uvicorn.Server(uvicorn.Config(Starlette(routes=routes), port=0, log_level="error"))
        thread = threading.Thread(target=server.run)
        thread.start()
        try:
            while not server.started:
                assert thread.is_alive()
                time.sleep(0.01)
            port = server.servers[0].sockets[0].getsockname()[1]
            self.url = f"http://127.0.0.1:{port}"
            yield self
        finally:
            server.should_exit = True
            thread.join()

    async def _scale(self, request: Request) -> Response:
        change, refused = await self._told(request)
        if refused is not None:
            return refused
        self.replicas = change.get("spec", {}).get("replicas", self.replicas)
        scale = {
            "kind": "Scale",
            "apiVersion": "autoscaling/v1",
            "metadata": {"name": "digits", "namespace": "train"},
            "spec": {"replicas": self.replicas},
            "status": {"replicas": self.replicas, "selector": "app=digits"},
        }
        return JSONResponse(scale)

    async def _job(self, request: Request) -> Response:
        change, refused = await self._told(request)
        if refused is not None:
            return refused
        spec = self.job | change.get("spec", {})
        if spec["parallelism"] != spec["completions"]:
            return _status(422, "Invalid", 'Job.batch "digits" is invalid: spec.completions: field is immutable')
        self.job = spec
        return JSONResponse({"kind": "Job", "apiVersion": "batch/v1", "metadata": {"name": "digits"}, "spec": spec})

    async def _none(self, request: Request) -> Response:
        name = request.url.path.rpartition("/")[2]
        return _status(404, "NotFound", f'jobs.batch "{name}" not found')

    async def _told(self, request: Request) -> tuple[dict[str, Any], Response | None]:
        if request.headers.get("authorization") != f"Bearer {TOKEN}":
            return {}, _status(401, "Unauthorized", "Unauthorized")
        if request.method == "GET":
            return {}, None
        if request.headers["content-type"] != "application/merge-patch+json":
            return {}, _status(415, "UnsupportedMediaType", "the body of the request was in an unknown format")
        change = await request.json()
        self.calls.append((request.method, request.url.path, change))
        return change, None


def _status(code: int, reason: str, message: str) -> Response:
    body = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "reason": reason}
    return JSONResponse(body | {"code": code}, code)
