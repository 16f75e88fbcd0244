"""A fake Kubernetes API server for scaling tests, with one StatefulSet and one indexed Job.

Its responses have the format of Kubernetes 1.34. Like a real server, it rejects a missing token, a
wrong content type, and an indexed Job whose `completions` and `parallelism` differ.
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
NAMESPACE_PATH = "/namespaces/train"


class ApiServer:
    """A fake Kubernetes API server.

    `calls` records the method, path and body of each patch request.
    """

    def __init__(self) -> None:
        self.replicas = 1
        self.job: dict[str, Any] = {"parallelism": 1, "completions": 1, "completionMode": "Indexed"}
        self.calls: list[tuple[str, str, Any]] = []
        self.url = ""

    @contextlib.contextmanager
    def serving(self) -> Iterator[ApiServer]:
        routes = [
            Route(
                f"/apis/apps/v1{NAMESPACE_PATH}/statefulsets/digits/scale",
                self._scale,
                methods=["GET", "PATCH"],
            ),
            Route(
                f"/apis/batch/v1{NAMESPACE_PATH}/jobs/digits", self._job, methods=["GET", "PATCH"]
            ),
            Route("/{path:path}", self._not_found, methods=["GET", "PATCH", "PUT"]),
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
        change, rejection = await self._parse(request)
        if rejection is not None:
            return rejection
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
        change, rejection = await self._parse(request)
        if rejection is not None:
            return rejection
        spec = self.job | change.get("spec", {})
        if spec["parallelism"] != spec["completions"]:
            return _status(
                422,
                "Invalid",
                'Job.batch "digits" is invalid: spec.completions: field is immutable',
            )
        self.job = spec
        return JSONResponse(
            {"kind": "Job", "apiVersion": "batch/v1", "metadata": {"name": "digits"}, "spec": spec}
        )

    async def _not_found(self, request: Request) -> Response:
        name = request.url.path.rpartition("/")[2]
        return _status(404, "NotFound", f'jobs.batch "{name}" not found')

    async def _parse(self, request: Request) -> tuple[dict[str, Any], Response | None]:
        if request.headers.get("authorization") != f"Bearer {TOKEN}":
            return {}, _status(401, "Unauthorized", "Unauthorized")
        if request.method == "GET":
            return {}, None
        if request.headers["content-type"] != "application/merge-patch+json":
            return {}, _status(
                415, "UnsupportedMediaType", "the body of the request was in an unknown format"
            )
        change = await request.json()
        self.calls.append((request.method, request.url.path, change))
        return change, None


def _status(code: int, reason: str, message: str) -> Response:
    body = {
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "message": message,
        "reason": reason,
    }
    return JSONResponse(body | {"code": code}, code)
