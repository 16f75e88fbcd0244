"""The interface of node providers, which start and stop nodes until a job has the requested number.

A request holds the total number of nodes instead of a difference, so repeating it is harmless.
Surplus nodes are stopped gracefully, at a step boundary.
"""

from __future__ import annotations

import dataclasses
from typing import Protocol

from reknit.events import JobSubmitted


@dataclasses.dataclass(frozen=True, slots=True)
class ProviderRequest:
    """A request to a provider, such as Kubernetes or Slurm, to run a job on a number of nodes."""

    job: str
    nodes: int  # The total number of nodes.
    current_nodes: tuple[str, ...]  # The names of the job's current nodes.
    spec: JobSubmitted  # The event with which the run was submitted.
    threads: int = 0  # Intra-op threads per worker, which must be equal on all nodes. 0 if unknown.

    @property
    def arguments(self) -> list[str]:
        """The `reknit run` arguments for an additional node, except `--job` and `--node`."""
        spec = self.spec
        flags = ["--ring"] if spec.mode == "ring" else []
        flags += ["--nnodes", spec.nnodes, "--nproc-per-node", str(spec.nproc_per_node)]
        flags += ["--run-id", spec.run]  # Prevents a late node from starting a new run.
        if self.threads:
            flags += ["--threads", str(self.threads)]
        if spec.slots:
            flags += ["--slots", str(spec.slots)]
        if not spec.script.startswith("/"):  # A script has an absolute path, unlike a module.
            flags.append("-m")
        return [*flags, spec.script, *spec.args]


class Provider(Protocol):
    """A backend that starts and stops nodes, such as Kubernetes or Slurm."""

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Scale to the requested size, and return the surplus nodes that the caller must drain.

        Raises:
            OSError: If the backend is unreachable or rejects the request.
        """
