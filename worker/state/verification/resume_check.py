"""Records digests of steps, compares them after a restart, and runs the test of ``--test-resume``."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from typing import NoReturn

import msgspec
import torch

from reknit.events import ResumeChecked
from reknit.runtime.errors import StateError
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group
from reknit.worker.state.items import Items
from reknit.worker.state.snapshots.parts import Copy, StepDigests

from . import step_digests
from . import verdict as verification
from .verdict import Comparison

STEPS_BEFORE_TEST = 13
"""Steps before the snapshot of a resume test. It is prime, so that a periodic schedule is not at its start."""
TESTED_STEPS = 24
"""Steps that a resume test repeats, which include at least two runs of any code that runs every ten steps."""

_PREFIXES = {
    "verified": "resume verified",
    "differs": "warning: resume differs",
    "nondeterministic": "resume is nondeterministic",
}


class ResumeCheck:
    """Compares the steps that the ranks repeat after a restart with the original steps, and publishes the verdict.

    After a failure, only the steps for which digests happen to exist are compared. A *resume test* instead takes a
    snapshot, records each of the following steps, and restarts the ranks. If the replay differs, it restarts them once
    more, to find out whether the script is deterministic at all. The agents keep the records between the attempts.

    The methods :meth:`start`, :meth:`conclude` and :meth:`restart` are collective.
    """

    def __init__(
        self, items: Items, group: Group, agent: socket.socket, attached: agent_channel.Attached, run: str
    ) -> None:
        self._items, self._group, self._agent, self._attached, self._run = items, group, agent, attached, run
        self._resumed_step = self._batch = 0
        self._original: dict[int, StepDigests] = {}
        self._replay: dict[int, StepDigests] = {}
        self._first_replay: dict[int, StepDigests] | None = None
        self._batch_seconds = 0.0
        self._reported_difference: str | None = None
        self.is_data_order_checked = False
        """Whether the samples that this rank has skipped are known to be those that it had consumed."""
        self.digest_seconds = 0.0
        """The time that the latest recorded step spent on its digests."""
        self.last_step = 0
        """The step after which :meth:`conclude` is due, or 0."""
        self.test_step = 0
        """The step from which the snapshot of a resume test is due, or 0."""
        self.is_testing = False
        """Whether the steps of a resume test are running, during which its snapshot must remain the latest one."""

    def start(self, step: int, copies: list[Copy] | None) -> None:
        """Prepare the comparison for an attempt that starts after ``step``.

        Args:
            step: The number of completed steps.
            copies: The snapshot that the ranks resume from, if it is in memory and has the current world size.
        """
        self._resumed_step = step
        if copies is not None:
            self._original = copies[self._group.rank].digests
            self.last_step = max((step for copy in copies for step in copy.digests), default=0)
        if self._attached.test_resume:
            self._continue_test(step if copies is not None else None)

    def _continue_test(self, step: int | None) -> None:
        test = self._attached.resume_test
        progress = self._group.all_gather((test.finished, test.step, len(test.traces)), tuple[bool, int, int])
        if any(finished for finished, *_ in progress):
            return
        if test.traces and test.step == step and len(set(progress)) == 1:
            traces = [{step: StepDigests(*digests) for step, digests in trace.items()} for trace in test.traces]
            self._original, self._first_replay = traces[0], traces[1] if len(traces) > 1 else None
            self.is_testing, self.last_step = True, max(self._original)
        else:  # This is the first attempt, or a real failure has interrupted the test.
            self.test_step = max(self._resumed_step + STEPS_BEFORE_TEST, self.last_step + 1)

    def start_test(self, step: int) -> None:
        """Start to record the steps of a resume test. The ranks have just taken a snapshot after ``step``."""
        self._resumed_step, self._original, self._replay, self._first_replay = step, {}, {}, None
        self.is_testing, self.test_step, self.last_step = True, 0, step + TESTED_STEPS

    def needs(self, step: int) -> bool:
        """Return whether the comparison needs the digests of a step."""
        return self.is_testing or step in self._original

    def record_batch(self, batch: object) -> None:
        """Compute the digest of a step's batch, before the script can modify it."""
        start_time = time.monotonic()
        self._batch = step_digests.of_value(batch)
        self._batch_seconds = time.monotonic() - start_time

    def record_step(self, step: int) -> StepDigests:
        """Compute and return the digests of the step that has just ended."""
        start_time = time.monotonic()
        digests = step_digests.of_step(self._items, self._batch)
        self.digest_seconds = time.monotonic() - start_time + self._batch_seconds
        if self.needs(step):
            self._replay[step] = digests
        return digests

    def report_difference(self, reason: str) -> None:
        """Add a difference that the digests may not show to the next verdict. Only the first one is kept."""
        if self._reported_difference is None:
            self._reported_difference = reason

    def has_mismatch(self) -> bool:
        """Return whether this rank already knows that the resume differs, so that the verdict need not wait."""
        if self.is_testing:
            return False
        if self._reported_difference is not None:
            return True
        comparison = verification.compare(self._original, self._replay)
        return verification.is_conclusive(comparison, deterministic_kernels=self._has_deterministic_kernels())

    def conclude(self) -> bool:
        """End the comparison, and publish its verdict.

        Returns:
            Whether a resume test needs another replay first. The caller must then call :meth:`restart`.

        Raises:
            StateError: If the resume differs, and the job must stop for that reason.
        """
        is_test = self.is_testing
        if is_test and not self._original and self._replay:
            return True
        if self._first_replay is None:
            ours = verification.compare(self._original, self._replay)
        else:
            ours = verification.compare(self._original, self._first_replay, self._replay)
        ours = msgspec.structs.replace(ours, reported_difference=self._reported_difference)
        self._reported_difference = None
        verdict = verification.verdict(
            self._group.all_gather(ours, Comparison),
            deterministic_kernels=is_test or self._has_deterministic_kernels(),
        )
        if is_test and verdict is not None and verdict.outcome != "verified" and self._first_replay is None:
            return True
        self._original, self._replay, self._first_replay = {}, {}, None
        self.is_testing, self.last_step = False, 0
        if verdict is None:
            self._group.report("resume not compared: no recorded step was repeated")
        else:
            self._publish(verdict, is_test=is_test)
        return False

    def restart(self) -> NoReturn:
        """Pass the records of a resume test to the agent, which then kills this rank as a failure would."""
        traces = [trace for trace in (self._original, self._replay) if trace]
        self._group.report(f"resume test: restarting the ranks to repeat the steps after step {self._resumed_step}")
        self._group.barrier()
        test = agent_channel.ResumeTest(self._resumed_step, [dict(trace) for trace in traces])
        agent_channel.send(self._agent, agent_channel.ResumeTestAdvanced(test))
        while True:
            agent_channel.receive(self._agent)

    def _publish(self, verdict: verification.Verdict, *, is_test: bool) -> None:
        self._group.report(f"{_PREFIXES[verdict.outcome]}: {verdict.detail}")
        with suppress(OSError):
            if is_test:
                agent_channel.send(
                    self._agent, agent_channel.ResumeTestAdvanced(agent_channel.ResumeTest(finished=True))
                )
            if self._group.rank == 0:
                event = ResumeChecked(
                    run=self._run,
                    generation=self._attached.generation,
                    step=self._resumed_step,
                    verdict=verdict.outcome,
                    detail=verdict.detail,
                    test=is_test,
                )
                agent_channel.send(self._agent, agent_channel.ResumeCompared(event))
        if verdict.outcome == "differs" and (is_test or self._attached.on_resume_mismatch == "stop"):
            self._group.barrier()  # Rank 0 must have sent the event before another rank exits.
            option = "--test-resume" if is_test else "--on-resume-mismatch stop"
            raise StateError(
                f"the resume after step {self._resumed_step} differs, and {option} stops the job in that case",
                hint="declare the missing state, and check the result with --test-resume",
            )

    def _has_deterministic_kernels(self) -> bool:
        if self._items.accelerator() is None:
            return True
        is_enforced = not torch.is_deterministic_algorithms_warn_only_enabled()
        return torch.are_deterministic_algorithms_enabled() and is_enforced
