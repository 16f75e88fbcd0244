"""The work that a rank with a ``reknit.State`` completes when its script exits."""

from __future__ import annotations

from contextlib import suppress

from reknit.worker.process import agent_channel

from .rank_components import RankComponents


def before_exit(components: RankComponents, exit_code: int) -> None:
    """Wait for unfinished commits, and report what a successful script has left undone."""
    if exit_code != 0:
        components.storage.checkpoints.wait_before_exit(exit_code)
        return

    if not components.stopping.stop_handshake.has_stopped:
        components.checks.guard.end_replay()
    _report_unfinished_work(components)
    components.storage.checkpoints.wait_before_exit(exit_code)
    components.checks.losses.flush()


def _report_unfinished_work(components: RankComponents) -> None:
    """Report unsaved steps to the user, and an omitted training to the agent."""
    stopping = components.stopping
    if stopping.final_save.is_training_unfinished and not stopping.stop_handshake.has_stopped:
        components.core.group.report(
            "the training loop was left early, so reknit's latest checkpoint may be older "
            "than the final weights"
        )
    trainings = components.core.trainings
    if trainings.is_skipped:
        error = (
            f"the script ended after training {trainings.number}, but the saved run had "
            "started a later one; after a restart, a script must start the same trainings, "
            "including the finished ones; if it has omitted one, the files that it wrote "
            "since the restart may contain the weights of another training"
        )
        with suppress(OSError):  # The agent may already have exited.
            agent_channel.send(components.core.agent, agent_channel.ResultChanged(error))
