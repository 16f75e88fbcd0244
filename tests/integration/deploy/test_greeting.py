"""Reading the first line that a broker sends."""

from __future__ import annotations

import asyncio

from reknit.deploy.greeting import new_server_name, read_greeting


async def test_truncated_greeting_is_ignored() -> None:
    name = new_server_name("j", job_id="", group="ab", address="127.0.0.1:1", resumes=False)

    def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(f'INFO {{"server_name":"{name[:20]}'.encode())
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        assert await read_greeting(*server.sockets[0].getsockname()) is None
