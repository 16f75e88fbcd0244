"""An HTTP server that receives webhook notifications."""

from __future__ import annotations

import asyncio
import json
from typing import Any


class WebhookReceiver:
    """Records webhook requests, and responds to the first `refuse` requests with HTTP 503."""

    def __init__(self, refuse: int = 0) -> None:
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
        body = await reader.readexactly(int(fields["content-length"]))
        self.tries.append(fields.get("idempotency-key", ""))
        ok = len(self.tries) > self.refuse
        if ok:
            self.bodies.append(json.loads(body))
        status = "204 No Content" if ok else "503 Busy"
        writer.write(
            f"HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode()
        )
        await writer.drain()
        writer.close()
