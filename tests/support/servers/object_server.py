"""A local S3 server (moto) that can inject errors, outages, access denials and stale listings."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from typing import Any

from moto.moto_server.werkzeug_app import (
    DomainDispatcherApplication,
    MotoRequestHandler,
    create_backend_app,
)
from werkzeug.serving import make_server

logging.getLogger("werkzeug").setLevel(logging.ERROR)
BUCKET = "my-bucket"
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
}
_ERROR = "<?xml version='1.0'?><Error><Code>{0}</Code><Message>{1}</Message></Error>"


class ObjectServer:
    """A local S3 server without buckets.

    `env` contains the environment variables that clients need.
    """

    def __init__(self, host: str = "127.0.0.1") -> None:
        self.fail_every = 0  # If nonzero, every n-th request fails with HTTP 503.
        self.unavailable = False  # If True, all requests fail with HTTP 503.
        self.refused: frozenset[str] = frozenset()  # The HTTP methods that fail with 403.
        self.refused_path: str | None = None  # A PUT whose path contains this fails with 403.
        self.seen: list[str] = []  # The "METHOD path" of each request.
        self._stale_listings: dict[str, tuple[str, Any, list[bytes]]] | None = None
        self._lock = threading.Lock()
        self._application = DomainDispatcherApplication(create_backend_app)
        self._server = make_server(host, 0, self._handle, True, request_handler=MotoRequestHandler)
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.05,), daemon=True
        )
        self._thread.start()
        url = f"http://{host}:{self._server.server_port}"
        self.env = {**CREDENTIALS, "AWS_ENDPOINT_URL": url, "AWS_EC2_METADATA_DISABLED": "true"}

    def list_late(self, late: bool = True) -> None:
        """Enable or disable stale listings, in which each listing query repeats its first
        response.
        """
        self._stale_listings = {} if late else None

    def close(self) -> None:
        """Stop the server."""
        self._server.shutdown()
        self._thread.join(10)
        self._server.server_close()

    def _handle(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        method, path, query = (
            environ["REQUEST_METHOD"],
            environ["PATH_INFO"],
            environ.get("QUERY_STRING", ""),
        )
        with self._lock:
            self.seen.append(f"{method} {path}")
            fails = self.unavailable or (
                self.fail_every > 0 and len(self.seen) % self.fail_every == 0
            )
        is_refused = method == "PUT" and self.refused_path and self.refused_path in path
        if fails or is_refused or method in self.refused:
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            status, *why = (
                ("503 Slow Down", "SlowDown", "come back")
                if fails
                else ("403 No", "AccessDenied", "no")
            )
            start(status, [("Content-Type", "application/xml")])
            return [_ERROR.format(*why).encode()]
        if self._stale_listings is None or method != "GET" or "prefix=" not in query:
            return self._application(environ, start)
        if query not in self._stale_listings:
            response: list[Any] = []
            body = list(
                self._application(
                    environ, lambda status, headers, *_: response.extend((status, headers))
                )
            )
            self._stale_listings[query] = (response[0], response[1], body)
        status, headers, body = self._stale_listings[query]
        start(status, headers)
        return body
