"""Schedules the tests of ``--test-resume`` across the restarts that they cause."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

import msgspec

from reknit.job.run.resume_test_plan import ResumeTestPlan, most_advanced
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group

from .verdict import Trace


class ResumeTestSchedule:
    """One rank's copy of the plan of the resume tests, which its agent keeps between attempts.

    A test takes a snapshot, records some steps, and restarts the ranks to repeat those steps. An
    *attempt* lasts from one start of the ranks to the next restart. ``ResumeCheck`` compares the
    steps, and makes these calls for a test after step 13:

    1. The first attempt calls :meth:`resume`, which creates the plan. It calls :meth:`create_test`
       after step 13, and :meth:`restart` after the recorded steps.
    2. In the second attempt, :meth:`resume` returns the test with the recorded digests. After the
       repeated steps, :meth:`test_completed` follows, or :meth:`restart` for a second replay.

    Each attempt also calls :meth:`step_completed` after every step. All ranks must make the same
    calls, so that their plans remain equal.

    By default, there is one early test and one in a later epoch, which reveals state that changes
    only between epochs. The user can also choose a step.

    Args:
        group: All ranks of the job.
        agent: The connection to the process that supervises and restarts this node's ranks.
        attached: The test options, and the progress that the previous attempt sent to the agent.

    Attributes:
        plan: The tests that remain. It is empty until :meth:`resume` is called.
    """

    def __init__(
        self, group: Group, agent: socket.socket, attached: agent_channel.Attached
    ) -> None:
        self._group = group
        self._agent = agent
        self._attached = attached
        self._is_later_epoch = False  # Whether the latest completed step followed the first epoch.
        self.plan = ResumeTestPlan()

    def resume(self, step: int, *, is_resized: bool) -> agent_channel.ResumeTest | None:
        """Agree on the plan of an attempt that starts after ``step``. This is collective.

        Returns:
            The test that has caused the restart. The result is None if there is no such test, or
            if it cannot be replayed, as after a change of the world size (``is_resized``).
        """
        attached = self._attached
        # A new node has no plan, and a failure can leave an agent with an outdated one.
        plans = self._group.all_gather(attached.resume_tests.plan, ResumeTestPlan | None)
        plan = most_advanced(plans)
        if plan is None:
            plan = ResumeTestPlan.for_run(
                step,
                has_default_tests=attached.test_resume,
                chosen_step=attached.test_resume_at,
            )

        test = self._running_test(step, is_resized=is_resized)
        if test is None:
            # If a real failure has interrupted a test, the plan still contains that test.
            self._store_plan(plan)
        else:
            # The agent keeps only the latest progress message, so `_store_plan` would erase its
            # copy of the running test.
            self.plan = plan
        return test

    def step_completed(self, step: int, *, is_later_epoch: bool) -> None:
        """Schedule the second default test once a step belongs to an epoch after the first."""
        self._is_later_epoch = is_later_epoch
        if is_later_epoch and self.plan.awaits_later_epoch:
            self._store_plan(self.plan.in_later_epoch(step))

    def create_test(self, step: int) -> agent_channel.ResumeTest:
        """Return the empty record of a test whose snapshot was taken after ``step``."""
        return agent_channel.ResumeTest(step, self._is_later_epoch)

    def is_next_test_due(self, running: agent_channel.ResumeTest, step: int) -> bool:
        """Return whether the test that follows the running one is already due after ``step``."""
        return self.plan.after_test(running.step).is_due(step)

    def restart(self, test: agent_channel.ResumeTest, traces: Sequence[Trace]) -> NoReturn:
        """Request a restart that replays a test, and block until the agent kills this rank.

        This is collective.

        Args:
            test: The running test.
            traces: The digests of each execution of its steps so far, oldest first. Empty traces
                are omitted, so the next attempt can count the executions.
        """
        test = msgspec.structs.replace(test, traces=[dict(trace) for trace in traces if trace])
        self._group.report(
            f"resume test: restarting the ranks to repeat the steps after step {test.step}"
        )
        self._group.exit_barrier()  # All ranks must be here before any agent kills its ranks.
        agent_channel.send(self._agent, agent_channel.ResumeTestProgress(self.plan, test))
        # Exiting would run the script's cleanup code, unlike a real failure. Messages are therefore
        # discarded until the kill. If the agent exits instead, `receive` raises.
        while True:
            agent_channel.receive(self._agent)

    def test_completed(self, test: agent_channel.ResumeTest) -> None:
        """Remove a test that has a verdict from the plan."""
        self._store_plan(self.plan.after_test(test.step))

    def _running_test(self, step: int, *, is_resized: bool) -> agent_channel.ResumeTest | None:
        """Return the test that all ranks can continue from the resumed state, if there is one."""
        test = self._attached.resume_tests.running
        progress = None if test is None else (test.step, len(test.traces))
        # A rank without a test must also take part, so this collective precedes the early returns.
        gathered = self._group.all_gather(progress, tuple[int, int] | None)
        if test is None or len(set(gathered)) > 1:
            return None
        if test.step != step or is_resized:
            return None
        return test

    def _store_plan(self, plan: ResumeTestPlan) -> None:
        """Adopt a plan, and replace the agent's progress with this plan and no running test."""
        self.plan = plan
        with suppress(OSError):  # An agent that has exited starts no further attempt.
            agent_channel.send(self._agent, agent_channel.ResumeTestProgress(plan))
