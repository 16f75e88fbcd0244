"""A job on one node, under reknit or torchrun, that can be time-sliced with other jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from benchlib import standbys
from benchlib.job import NAME
from benchlib.time_slicing import create_clock
from harness.job import Job
from harness.sandbox import Sandbox

T = TypeVar("T")
TIMEOUT = 900.0


class SingleNodeJob(Job):
    """Runs a complete command line in a workspace that contains no other job."""

    def __init__(
        self, sandbox: Sandbox, command: list[str], variables: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(sandbox, NAME)
        self.directory = sandbox.directory
        create_clock(sandbox)
        self.launcher = sandbox.spawn(
            command, variables={"OMP_NUM_THREADS": "1", **(variables or {})}
        )
        self.launchers["node"] = self.launcher

    def check_running(self) -> None:
        """End the benchmark if the launcher has exited."""
        if self.has_ended():
            raise SystemExit(f"the job ended early:\n{self.describe()}")

    def wait_while_running(self, condition: Callable[[], T | None], what: str) -> T:
        """Return the value of a condition once it holds. End the benchmark if the job exits."""

        def value() -> T | None:
            self.check_running()
            return condition()

        return self.wait_for(value, what, TIMEOUT)

    def wait_for_standbys(self) -> None:
        """Wait until the first standbys of a job under reknit are ready."""
        self.wait_while_running(
            lambda: standbys.have_announced(self.launcher.shown), "ready standbys"
        )

    def results(self) -> list[str]:
        """Wait for the job, and return the content of each rank's file `result-*`."""
        if self.launcher.wait(TIMEOUT) != 0:
            raise SystemExit(f"the job failed:\n{self.describe()}")
        files = sorted(self.directory.glob("result-*"))
        assert files, self.describe()
        return [file.read_text() for file in files]
