"""A fake of the preemption endpoints of the AWS, Google Cloud and Azure metadata services, with
their header checks.
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOKEN = "AQAEA-token"


class MetadataService:
    """A fake cloud metadata service.

    Tests can change its responses at any time through the attributes.
    """

    def __init__(self) -> None:
        self.instance_action = ""  # The AWS response. An empty string results in HTTP 404.
        self.preempted = "FALSE"  # The Google Cloud response.
        self.maintenance = "NONE"
        self.issues_tokens = self.requires_token = True  # As AWS does.
        self.events: list[dict[str, object]] = []  # The Azure scheduled events.
        self.plain = ""  # The response at /plain.
        self.url = ""

    def respond(self, method: str, path: str, headers: dict[str, str]) -> tuple[int, str]:
        """Return the HTTP status and body for a request."""
        match method, path.partition("?")[0]:
            case "PUT", "/latest/api/token" if self.issues_tokens:
                return (
                    (200, TOKEN)
                    if headers.get("x-aws-ec2-metadata-token-ttl-seconds")
                    else (400, "")
                )
            case "GET", "/latest/meta-data/spot/instance-action":
                if self.requires_token and headers.get("x-aws-ec2-metadata-token") != TOKEN:
                    return 401, "Unauthorized"
                return (
                    (200, self.instance_action)
                    if self.instance_action
                    else (404, "<html>Not Found</html>")
                )
            case "GET", "/latest/meta-data/instance-id" if not self.requires_token:
                return 200, "i-0123"
            case "GET", "/computeMetadata/v1/instance/maintenance-event":
                return 200, self.maintenance
            case "GET", "/computeMetadata/v1/instance/preempted":
                return (
                    (200, self.preempted)
                    if headers.get("metadata-flavor") == "Google"
                    else (403, "Forbidden")
                )
            case "GET", "/metadata/instance/compute/name" if headers.get("metadata") == "true":
                return 200, "set_3"
            case "GET", "/metadata/scheduledevents" if headers.get("metadata") == "true":
                return 200, json.dumps({"DocumentIncarnation": 2, "Events": self.events})
            case "GET", "/plain":
                return 200, self.plain
        return 400, "Bad Request"

    @contextlib.contextmanager
    def serving(self) -> Iterator[MetadataService]:
        """Serve on a free port until the context exits."""
        service = self

        class Handler(BaseHTTPRequestHandler):
            def _handle(self) -> None:
                headers = {name.lower(): value for name, value in self.headers.items()}
                code, text = service.respond(self.command, self.path, headers)
                self.send_response(code)
                self.end_headers()
                self.wfile.write(text.encode())

            do_GET = do_PUT = _handle  # noqa: N815

            def log_message(self, *_: object) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            self.url = f"http://127.0.0.1:{server.server_port}"
            thread = threading.Thread(target=server.serve_forever, args=(0.05,))
            thread.start()
            try:
                yield self
            finally:
                server.shutdown()
                thread.join()
