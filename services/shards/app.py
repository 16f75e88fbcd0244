"""The shards service's process, which runs the decision logic."""

from __future__ import annotations

from reknit.bus.service import Service, run_process, run_service
from reknit.job.leases.state import LEASE_AREAS

from .decide import ShardsState


def main() -> None:
    """Run the service until SIGTERM."""
    service = Service(
        name="shards",
        about="assigns micro-batches and leased work items to workers",
        initial=ShardsState,
        decide=ShardsState.decide,
        areas=(*LEASE_AREAS, "shards.planned", "checkpoint.restored"),
        tick=0.25,
        is_quiet=ShardsState.is_quiet,
        heartbeats=True,
    )
    run_process(service.name, run_service(service))
