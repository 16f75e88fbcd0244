"""A job whose nodes all run on this machine, and whose workers log every step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from harness.job import Job
from harness.sandbox import Command, Sandbox
from harness.step_log import Step, StepLog
from support.runs.step_notes import (
    SCRIPT,
    SLOTS,
    STEPS_PER_EPOCH,
    assert_matches_baseline,
)

PACE = 0.02
"""By default, the script sleeps this long per micro-batch until `LocalJob.go` is called."""


class LocalJob(Job):
    """Starts the nodes of a local job, and observes its steps and events.

    Args:
        sandbox: The sandbox that holds the job's files and processes.
        name: The job name.
        script: The source of the training script. It must log its steps like `step_notes.SCRIPT`.
        epochs: The length of the run. The default is longer than any test.
    """

    def __init__(
        self, sandbox: Sandbox, name: str, *, script: str = SCRIPT, epochs: int = 100_000
    ) -> None:
        super().__init__(sandbox, name)
        self.variables["OMP_NUM_THREADS"] = "1"
        self.epochs = epochs
        self.pace = PACE
        self.directory = sandbox.directory / f"steps-{name}"
        self.directory.mkdir()
        self._step_log = StepLog(self.directory)
        self._script = sandbox.script("train.py", script)

    def start_node(self, node: str, *flags: str, env: Mapping[str, str] | None = None) -> Command:
        """Start the launcher of a node. `env` contains additional environment variables."""
        script = (self._script, self.directory, str(self.pace), str(self.epochs), "-1")
        return self.launch(*flags, *script, node=node, variables=env)

    # Observing the job

    def steps(self) -> list[Step]:
        """Return all steps that have been completed so far."""
        return self._step_log.read()

    def wait_until_training(self, workers: Collection[str]) -> None:
        """Wait until exactly these workers share the micro-batches of new steps."""
        earlier = len(self.steps())

        def is_training() -> bool:
            slots: Counter[tuple[int, int]] = Counter()
            owners: Counter[tuple[int, int]] = Counter()
            for record in self.steps()[earlier:]:
                if record.slots and record.worker in workers:
                    slots[record.generation, record.step] += record.slots
                    owners[record.generation, record.step] += 1
            return any((slots[step], owners[step]) == (SLOTS, len(workers)) for step in slots)

        self.wait_for(is_training, f"{sorted(workers)} to train together")

    # Controlling the job

    def go(self) -> None:
        """Let the scripts run at full speed."""
        (self.directory / "go").touch()

    def check(self) -> int:
        """Compare every step with a failure-free run, verify the sample ledger, and return the
        number of steps.
        """
        assert_matches_baseline(self._step_log, self.directory)
        self.assert_ledger_verifies()
        return max(step.step for step in self.steps()) + 1

    @property
    def total(self) -> int:
        """The total number of steps in the run."""
        return self.epochs * STEPS_PER_EPOCH
