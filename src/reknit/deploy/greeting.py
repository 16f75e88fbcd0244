"""The server name of a job's broker, which NATS sends to every client before authentication.

It contains the job's name and a hash of the ID that the user gave. Nodes therefore agree on the
name even if they spell the address differently.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import secrets
from typing import NamedTuple

from reknit.job.run.failover import Contact

_TIMEOUT = 3.0
# Matches the result of `new_server_name`. The groups are the fields of `Greeting`.
_SERVER_NAME = re.compile(
    r"rendezvous-[0-9a-f]+-([0-9a-f]+)-([0-9a-f]+)-([0-9a-f]*)-([01])-([A-Za-z0-9_-]+)"
)


class Greeting(NamedTuple):
    """What a broker reveals about its job before authentication."""

    server_name: str
    id_hash: str
    group: str  # See `BrokerRecords`.
    address: str  # The hosting node's own `host:port`. The endpoint may be forwarded to it.
    resumes: bool
    job: str


def short_hash(text: str) -> str:
    """Return a hash that can be part of a server name."""
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def new_server_name(job: str, *, job_id: str, group: str, address: str, resumes: bool) -> str:
    """Return a unique name, which also distinguishes brokers that start at the same time."""
    return (
        f"rendezvous-{secrets.token_hex(6)}-{short_hash(job_id)}-{group}-{address.encode().hex()}-"
        f"{resumes:d}-{job}"
    )


def parse_greeting(text: str) -> Greeting | None:
    """Return the greeting in a server name or in a line that contains one."""
    match = _SERVER_NAME.search(text)
    if match is None:
        return None
    id_hash, group, encoded, resumes, job = match.groups()
    address = bytes.fromhex(encoded).decode()
    return Greeting(match[0], id_hash, group, address, resumes=resumes == "1", job=job)


async def read_greeting(host: str, port: int) -> Greeting | None:
    """Return the greeting of the broker at an address, or None if there is none."""
    try:
        return parse_greeting(await _receive(host, port))
    except (OSError, ValueError):
        return None


async def contact(host: str, port: int, server_name: str) -> Contact:
    """Try to reach a particular broker."""
    try:
        greeting = parse_greeting(await _receive(host, port))
    except (ConnectionError, ValueError):
        return "refused"
    except OSError:
        return "silent"
    return "serving" if greeting and greeting.server_name == server_name else "refused"


async def _receive(host: str, port: int) -> str:
    async with asyncio.timeout(_TIMEOUT):
        reader, writer = await asyncio.open_connection(host, port)
        try:
            return (await reader.readline()).decode()
        finally:
            writer.close()
