"""A job on one node, under reknit or torchrun, that can be time-sliced with other jobs."""

from __future__ import annotations

import struct
from collections.abc import Mapping

from benchlib.job import NAME
from harness.job import Job
from harness.sandbox import Sandbox

TIMEOUT = 900.0


class SingleNodeJob(Job):
    """Runs a complete command line in a workspace that contains no other job."""

    def __init__(
        self, sandbox: Sandbox, command: list[str], variables: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(sandbox, NAME)
        self.directory = sandbox.directory
        (self.directory / "paused").write_bytes(struct.pack("d", 0.0))  # See `ClockedContender`.
        self.launcher = sandbox.spawn(
            command, variables={"OMP_NUM_THREADS": "1", **(variables or {})}
        )
        self.launchers["node"] = self.launcher

    def check_running(self) -> None:
        """End the benchmark if the launcher has exited."""
        if self.has_ended():
            raise SystemExit(f"the job ended early:\n{self.describe()}")

    def results(self) -> list[str]:
        """Wait for the job, and return the content of each rank's file `result-*`."""
        if self.launcher.wait(TIMEOUT) != 0:
            raise SystemExit(f"the job failed:\n{self.describe()}")
        files = sorted(self.directory.glob("result-*"))
        assert files, self.describe()
        return [file.read_text() for file in files]
