"""A real S3 server on this machine (moto's), which can fail, be away, refuse, and list late."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from typing import Any

from moto.moto_server.werkzeug_app import DomainDispatcherApplication, MotoRequestHandler, create_backend_app
from werkzeug.serving import make_server

logging.getLogger("werkzeug").setLevel(logging.ERROR)
BUCKET = "my-bucket"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_DEFAULT_REGION": "us-east-1"}
_ERROR = "<?xml version='1.0'?><Error><Code>{0}</Code><Message>{1}</Message></Error>"


class ObjectServer:
    """`env` is what its users need; the bucket is theirs to make."""

    def __init__(self) -> None:
        self.fail_every = 0  # each so manieth request is answered 503
        self.away = False  # all are
        self.refused: frozenset[str] = frozenset()  # methods that are answered 403
        self.seen: list[str] = []  # "METHOD path" of each request
        self._late: dict[str, tuple[str, Any, list[bytes]]] | None = None
        self._lock = threading.Lock()
        self._application = DomainDispatcherApplication(create_backend_app)
        self._server = make_server("127.0.0.1", 0, self._answer, True, request_handler=MotoRequestHandler)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True)
        self._thread.start()
        url = f"http://127.0.0.1:{self._server.server_port}"
        self.env = {**CREDENTIALS, "AWS_ENDPOINT_URL": url, "AWS_EC2_METADATA_DISABLED": "true"}

    def list_late(self, late: bool = True) -> None:
        """From now on each listing is what it was when it was asked for first."""
        self._late = {} if late else None

    def close(self) -> None:
        """End it, with all that it holds."""
        self._server.shutdown()
        self._thread.join(10)
        self._server.server_close()

    def _answer(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        method, path, query = environ["REQUEST_METHOD"], environ["PATH_INFO"], environ.get("QUERY_STRING", "")
        with self._lock:
            self.seen.append(f"{method} {path}")
            fails = self.away or (self.fail_every > 0 and len(self.seen) % self.fail_every == 0)
        if fails or method in self.refused:
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            status, *why = ("503 Slow Down", "SlowDown", "come back") if fails else ("403 No", "AccessDenied", "no")
            start(status, [("Content-Type", "application/xml")])
            return [_ERROR.format(*why).encode()]
        if self._late is None or method != "GET" or "prefix=" not in query:
            return self._application(environ, start)
        if query not in self._late:
            said: list[Any] = []
            body = list(self._application(environ, lambda status, headers, *_: said.extend((status, headers))))
            self._late[query] = (said[0], said[1], body)
        status, headers, body = self._late[query]
        start(status, headers)
        return body
