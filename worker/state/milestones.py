"""Reports when each phase of a restart ends, so that ``reknit report`` can show its duration."""

from __future__ import annotations

import socket
from contextlib import suppress

from reknit.events import Milestone, MilestoneReached
from reknit.worker.process import agent_channel, step_counter


class Milestones:
    """Sends the milestones of one *attempt*, which is one start of the ranks, to the agent.

    For example, if the ranks fail after step 95 and resume from step 90, the next attempt sends:

    1. ``setup`` from :meth:`setup_completed`.
    2. ``restore`` from :meth:`restored`, at step 90.
    3. ``first_step`` from :meth:`step_completed`, at step 91.
    4. ``repeated_steps`` from :meth:`step_completed`, at step 95.

    Args:
        agent: The socket to the agent, or None on the ranks that do not report.
        attached: The agent's reply to this rank.
        run: The ID of the run.
        counter: The file descriptor of this rank's step counter.
    """

    def __init__(
        self, agent: socket.socket | None, attached: agent_channel.Attached, run: str, counter: int
    ) -> None:
        self._agent = agent
        self._run = run
        self._generation = attached.generation
        self._counter = counter
        self.reached = attached.reached_step
        """The highest number of steps that an earlier attempt has completed."""
        self.step_work: float | None = None
        """The work of one step, which the loops set before they count the first step."""
        self._restored_step: int | None = None  # None until `restored` is called.

    def setup_completed(self) -> None:
        """Report that the script has finished its setup, before any state is restored."""
        self._send("setup", step=0)

    def set_reached(self, step: int) -> None:
        """Correct :attr:`reached`, as after a rollback. Call this before :meth:`restored`."""
        self.reached = step

    def restored(self, step: int) -> None:
        """Report that training continues after a step. Only the first call has an effect."""
        if self._restored_step is None:
            self._restored_step = step
            self._send("restore", step, repeated_steps=max(0, self.reached - step))

    def step_completed(self, step: int) -> None:
        """Report the first step and the last repeated step."""
        if step - 1 == self._restored_step:
            self._send("first_step", step)
        if step == self.reached:
            self._send("repeated_steps", step)

    def _send(self, milestone: Milestone, step: int, repeated_steps: int = 0) -> None:
        if self._agent is None:
            return
        event = MilestoneReached(
            run=self._run,
            generation=self._generation,
            milestone=milestone,
            step=step,
            repeated_steps=repeated_steps,
            saving_seconds=step_counter.read(self._counter).saving_before,
            step_work=self.step_work,
        )
        with suppress(OSError):  # A lost timing report must not interrupt the training.
            agent_channel.send(self._agent, agent_channel.MilestonePassed(event))
