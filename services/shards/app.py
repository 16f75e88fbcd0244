"""The process: the reducer on the bus."""

from __future__ import annotations

from reknit.service_runner.service import Service, run_process, run_service

from .decide import decide
from .state import View


def main() -> None:
    """Run the service until SIGTERM."""
    about = "decides which worker computes which part of a step"
    service = Service(name="shards", about=about, initial=View, decide=decide, tick=0.25, pulses=True, span="plan")
    run_process(service.name, run_service(service))
