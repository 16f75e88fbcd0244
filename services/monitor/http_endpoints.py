"""What the monitor answers over HTTP: the page (`page_server/`), `/metrics`, `/livez`, `/readyz`."""

from __future__ import annotations

from collections.abc import Callable

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from .metrics.scrape import Figures
from .page_server.access_token import only_with_token
from .page_server.routes import Jobs, routes


def application(jobs: Jobs, figures: Figures, ready: Callable[[], bool]) -> Starlette:
    """Make the application."""

    async def metrics(request: Request) -> Response:
        text, kind = figures.page(request.headers.get("accept", ""))
        return Response(text, headers={"Content-Type": kind})

    async def livez(_request: Request) -> Response:
        return PlainTextResponse("alive\n")

    async def readyz(_request: Request) -> Response:
        return PlainTextResponse("ready\n") if ready() else PlainTextResponse("not ready\n", status_code=503)

    return Starlette(
        routes=[
            *routes(jobs),
            Route("/metrics", metrics),
            Route("/livez", livez),
            Route("/readyz", readyz),
        ],
        middleware=[Middleware(only_with_token, jobs.token)] if jobs.secured else [],
    )
