"""Describes loss spikes for the alert and for the final summary. All functions are pure."""

from __future__ import annotations

from collections.abc import Sequence

from reknit.events import LossSpike


def most_important(spikes: Sequence[LossSpike]) -> list[LossSpike]:
    """Return the spikes from which the loss has not recovered, or else the latest spike."""
    return [spike for spike in spikes if not spike.has_recovered] or list(spikes[-1:])


def describe_spike(spike: LossSpike) -> str:
    """Return a clause that states when and how far the loss has risen."""
    text = (
        f"the loss spiked from {spike.normal_loss:.4g} to {spike.loss:.4g} around step {spike.step}"
    )
    if spike.has_recovered:
        return f"{text}, and has recovered"
    return text


def advise_rollback(spike: LossSpike, job: str, command: str) -> str:
    """Return how to undo a spike, given the command that rolls back to its `good_step`."""
    if spike.has_checkpoint is None:  # The storage did not respond.
        return (
            f"to roll back, find the latest checkpoint up to step {spike.good_step} with "
            f"`reknit checkpoints ls --job {job}`, and pass its step to --rollback-to"
        )
    if not spike.has_checkpoint:
        return (
            "a rollback is not possible, because no checkpoint from before the spike exists; to "
            "save more often, set --checkpoint-every-steps or --checkpoint-every-seconds"
        )
    return f"the checkpoint of step {spike.good_step} is kept; to roll back, run `{command}`"
