"""What a provider of nodes is: told how many a job needs, it sees to it that as many are there.

It is told the number and not the difference, so being told twice does no harm. A node that it ends is asked politely,
and leaves at the end of a step.
"""

from __future__ import annotations

import dataclasses
from typing import Protocol

from reknit.events import JobSubmitted


@dataclasses.dataclass(frozen=True, slots=True)
class Wanted:
    """What a job needs."""

    job: str
    nodes: int  # in all
    there: tuple[str, ...]  # names of the nodes that take part now
    spec: JobSubmitted  # how the run was submitted
    threads: int = 0  # that its workers compute with, which must be the same everywhere; 0: not known

    @property
    def arguments(self) -> list[str]:
        """What follows `reknit run` for a further node, but for the names of job and node."""
        spec = self.spec
        flags = ["--nnodes", f"{spec.min_nodes}:{spec.max_nodes}", "--nproc-per-node", str(spec.nproc_per_node)]
        flags += ["--run-id", spec.run]  # should that be over when the node comes, it begins no other one
        flags += ["--threads", str(self.threads)] if self.threads else []
        flags += ["--slots", str(spec.slots)] if spec.slots else []
        return [*flags, *([] if spec.script.startswith("/") else ["-m"]), spec.script, *spec.args]


class Provider(Protocol):
    """One place that nodes come from."""

    async def provide(self, wanted: Wanted) -> tuple[str, ...]:
        """Have so many nodes; return those that are too many and that the job itself must drain.

        Raises:
            OSError: the place cannot be reached, or refuses.
        """
