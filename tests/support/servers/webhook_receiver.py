"""An HTTP server that receives webhook notifications."""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class WebhookReceiver:
    """Records webhook requests, and responds to the first `refuse` requests with `refusal`."""

    def __init__(self, refuse: int = 0, refusal: str = "503 Busy") -> None:
        self.refusal = refusal  # A status, which header lines may follow.
        self.times: list[float] = []
        self.refuse = refuse
        self.tries: list[str] = []
        self.bodies: list[dict[str, Any]] = []

    async def __aenter__(self) -> WebhookReceiver:
        self.server = await asyncio.start_server(self._handle, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}/hook"
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        fields = dict(line.lower().split(": ", 1) for line in head.splitlines()[1:] if ": " in line)
        body = await reader.readexactly(int(fields.get("content-length", 0)))
        self.times.append(time.time())
        self.tries.append(fields.get("idempotency-key", ""))
        ok = len(self.tries) > self.refuse
        if ok:
            self.bodies.append(json.loads(body or "{}"))
        status = "204 No Content" if ok else self.refusal
        writer.write(
            f"HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode()
        )
        await writer.drain()
        writer.close()


class Webhook(ThreadingHTTPServer):
    """An HTTP server that collects the JSON bodies that are posted to it."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.server.bodies.append(
                json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            )
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), self.Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/alerts"
        self.bodies: list[dict[str, Any]] = []


@contextlib.contextmanager
def receiving() -> Iterator[Webhook]:
    """Run a `Webhook` on a thread, for a synchronous test."""
    with Webhook() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
