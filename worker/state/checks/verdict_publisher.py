"""Announces the verdict on a resume, and stops the job if the verdict requires that."""

from __future__ import annotations

import socket
from contextlib import suppress

from reknit._utils.errors import StateError
from reknit.events import ResumeChecked
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group

from .verdict import ExplainedVerdict

_VERDICT_PREFIXES = {
    "verified": "resume verified",
    "differs": "warning: resume differs",
    "nondeterministic": "resume is nondeterministic",
    "inconclusive": "resume check is inconclusive",
    "not compared": "resume partly checked",
}


class VerdictPublisher:
    """Reports whether the steps that were repeated after a resume had their original results.

    Rank 0 prints each verdict, and sends it to its agent (the process that supervises the node's
    ranks), which publishes it as a job event.

    Args:
        group: All ranks of the job.
        agent: The connection to this node's agent, which the caller owns.
        attached: Provides the membership generation and the ``--on-resume-mismatch`` setting.
        run: The ID of the run, for the event.
    """

    def __init__(
        self, group: Group, agent: socket.socket, attached: agent_channel.Attached, run: str
    ) -> None:
        self._group = group
        self._agent = agent
        self._attached = attached
        self._run = run

    def publish(
        self,
        verdict: ExplainedVerdict,
        *,
        resumed_step: int,
        compared_steps: int,
        test: agent_channel.ResumeTest | None,
    ) -> None:
        """Announce a verdict, and stop the job if it is a fatal mismatch. This is collective.

        Args:
            verdict: The verdict, which must be equal on all ranks.
            resumed_step: The step of the state from which the ranks have resumed.
            compared_steps: The number of steps whose digests were compared.
            test: The resume test that has caused the restart, if any.

        Raises:
            StateError: On all ranks, if the outcome is "differs" in a resume test or with
                ``--on-resume-mismatch stop``.
        """
        self._group.report(f"{_VERDICT_PREFIXES[verdict.outcome]}: {verdict.detail}")
        if self._group.rank == 0:
            event = ResumeChecked(
                run=self._run,
                generation=self._attached.generation,
                step=resumed_step,
                verdict=verdict.outcome,
                detail=verdict.detail,
                test=test is not None,
                compared_steps=compared_steps,
                tests_later_epoch=test is not None and test.is_later_epoch,
            )
            # The verdict has been printed, and a lost agent must not prevent the stop below.
            with suppress(OSError):
                agent_channel.send(self._agent, agent_channel.ResumeCompared(event))

        is_mismatch_fatal = test is not None or self._attached.on_resume_mismatch == "stop"
        if verdict.outcome == "differs" and is_mismatch_fatal:
            self._group.exit_barrier()  # Rank 0 must have sent the event before another rank exits.
            cause = "--on-resume-mismatch stop" if test is None else "a resume test"
            raise StateError(
                f"the resume after step {resumed_step} differs, and {cause} stops the job "
                "in that case",
                hint="declare the missing state, and check the result with --test-resume",
            )
