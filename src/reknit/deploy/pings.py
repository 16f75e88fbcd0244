"""Checks which launchers and services respond to requests through the broker."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Bus

_REPLY_TIMEOUT = 0.4  # Seconds to wait for a launcher's reply to a liveness request.
ACTIVE_RUN = "_run"  # Request to which a job's launchers reply with the ID of the active run.


def run_service(job: str) -> str:
    """Return the NATS service name under which a job's launchers respond to pings."""
    return f"run-{job}"


async def responding_nodes(
    bus: Bus, job: str, nodes: Sequence[str], *, timeout: float = _REPLY_TIMEOUT
) -> set[str]:
    """Return the subset of `nodes` on which `reknit run` responds to a ping in time."""
    return await ping_all(bus, {node: (run_service(job), node) for node in nodes}, timeout)


async def ping_all(bus: Bus, requests: Mapping[str, tuple[str, str]], timeout: float) -> set[str]:
    """Ping several services concurrently, and return the keys of those that reply in time.

    Each value of `requests` is a pair of a service name and an endpoint name.
    """

    async def replies_to(service: str, request_name: str) -> bool:
        try:
            await bus.request(service, request_name, timeout=timeout)
        except ControlPlaneUnreachable:
            return False
        return True

    replies = await asyncio.gather(*(replies_to(*request) for request in requests.values()))
    return {name for name, replied in zip(requests, replies, strict=True) if replied}
