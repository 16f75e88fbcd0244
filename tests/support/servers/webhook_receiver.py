"""A web server that hears posts."""

from __future__ import annotations

import asyncio
import json
from typing import Any


class Ear:
    """A web server that hears posts, and refuses the first ones."""

    def __init__(self, refuse: int = 0) -> None:
        self.refuse = refuse
        self.tries: list[str] = []
        self.bodies: list[dict[str, Any]] = []

    async def __aenter__(self) -> Ear:
        self.server = await asyncio.start_server(self._hear, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}/hook"
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()

    async def _hear(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        fields = dict(line.lower().split(": ", 1) for line in head.splitlines()[1:] if ": " in line)
        body = await reader.readexactly(int(fields["content-length"]))
        self.tries.append(fields.get("idempotency-key", ""))
        ok = len(self.tries) > self.refuse
        if ok:
            self.bodies.append(json.loads(body))
        says = "204 No Content" if ok else "503 Busy"
        writer.write(f"HTTP/1.1 {says}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode())
        await writer.drain()
        writer.close()
