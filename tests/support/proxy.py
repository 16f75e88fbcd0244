"""A TCP proxy that injects network faults between a client and the broker."""

from __future__ import annotations

import asyncio
import contextlib
from types import TracebackType


class Proxy:
    """Forwards bytes in both directions, unless a fault is enabled.

    Attributes:
        port: The loopback port on which the proxy listens.
        drop_replies: While True, data from the server is discarded. Data from the client is still
            forwarded.
        dropped_bytes: The amount of data that was discarded.
        cut_at: If set, all connections are reset the next time that a client sends these bytes.
    """

    def __init__(self, target_port: int) -> None:
        self.port = 0
        self.drop_replies = False
        self.dropped_bytes = 0
        self.cut_at = b""
        self._target = target_port
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Proxy:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        frames: TracebackType | None,
    ) -> None:
        assert self._server is not None
        self._server.close()
        self.cut()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def cut(self) -> None:
        """Reset all connections."""
        for writer in list(self._writers):
            writer.transport.abort()
        self._writers.clear()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            up_reader, up_writer = await asyncio.open_connection("127.0.0.1", self._target)
        except OSError:
            writer.transport.abort()
            return
        self._writers |= {writer, up_writer}
        for source, sink, down in ((reader, up_writer, False), (up_reader, writer, True)):
            task = asyncio.create_task(self._forward(source, sink, down))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _forward(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, down: bool
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(65536):
                if self.cut_at and not down and self.cut_at in data:
                    self.cut_at = b""
                    self.cut()
                    return
                if down and self.drop_replies:
                    self.dropped_bytes += len(data)
                else:
                    sink.write(data)
                    await sink.drain()
        sink.transport.abort()
