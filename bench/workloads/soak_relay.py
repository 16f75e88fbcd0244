"""Forwards TCP connections to the S3 server.

The arguments are the port to listen on, and the server's host and port.

The S3 server keeps its objects in memory. The soak test signals this process instead, so that the
store fails like one with a disk: connections break or hang, and the objects survive.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


async def main(port: int, server_host: str, server_port: int) -> None:
    async def forward(
        client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter
    ) -> None:
        server_reader, server_writer = await asyncio.open_connection(server_host, server_port)
        await asyncio.gather(copy(client_reader, server_writer), copy(server_reader, client_writer))

    async with await asyncio.start_server(forward, port=port) as server:
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
