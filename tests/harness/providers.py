"""Requests nodes from a scheduler, as the autoscaler does."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from reknit.events import JobSubmitted
from reknit.services.monitor.autoscaler import ProviderRequest
from reknit.services.monitor.providers import Kubernetes

_REQUEST_NODES = """
import asyncio, sys
from reknit.events import JobSubmitted
from reknit.services.monitor.autoscaler import ProviderRequest
from reknit.services.monitor.providers import create_provider
provider, job, nodes, *present = sys.argv[1:]
wanted = ProviderRequest(job, int(nodes), tuple(present), JobSubmitted(run="r", script="/train.py"))
print(*asyncio.run(create_provider(provider).provide(wanted)))
"""


def node_request_command(provider: str, job: str, nodes: int, *present: str) -> list[str]:
    """Return a command that requests `nodes` nodes in total, and prints the provider's reply."""
    return [sys.executable, "-c", _REQUEST_NODES, provider, job, str(nodes), *present]


def request_pods(target: str, service_account: Path, job: str, nodes: int) -> None:
    wanted = ProviderRequest(job, nodes, (), JobSubmitted(run="r", script="s"))
    asyncio.run(Kubernetes(target, service_account).provide(wanted))
