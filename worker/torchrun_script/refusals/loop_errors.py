"""What a loop is told that leaves the way which it went in its first step."""

from __future__ import annotations

from reknit.core.errors import UsageError

USE_THE_RING = "write the loop with the ring's steps (docs/script.md), or start the script with `reknit run --restart`"


def skipped_batches(loop: str, count: int) -> UsageError:
    """The script goes on in mid epoch by itself."""
    return UsageError(
        f"the loop at {loop} has left out {count} batches before it trained",
        hint="reknit goes on in mid epoch by itself: begin with a whole epoch, not with the script's own place",
    )


def batch_without_backward(loop: str) -> UsageError:
    """A round has not trained."""
    return UsageError(
        f"the loop at {loop} asks for another batch without loss.backward() for this one",
        hint=f"reknit can't follow loops that fetch batches ahead, or leave some out: {USE_THE_RING}",
    )


def epoch_begun_anew(loop: str) -> UsageError:
    """An epoch was cut short."""
    return UsageError(
        f"the loop at {loop} was left before the end of its epoch, and begins anew",
        hint=f"an epoch is the whole dataset: give the loader a Subset if less is wanted, or {USE_THE_RING}",
    )


def backward_without_batch() -> UsageError:
    """The step is complete, and the ring was asked for no further batch."""
    return UsageError(
        "loss.backward() is called again after a gradient was used, for the same batch, or for one of another "
        "dataset than in the first step",
        hint=f"reknit can't follow several optimizer steps a batch, nor a new dataset: {USE_THE_RING}",
    )


def backward_elsewhere(loop: str) -> UsageError:
    """Another loop trains, too."""
    return UsageError(
        f"loss.backward() is called outside of the loop over the batches at {loop}",
        hint=f"reknit can't follow scripts that train in several places: {USE_THE_RING}",
    )


def ended_in_step(step: int) -> UsageError:
    """The script has ended without the step's gradient."""
    return UsageError(
        f"the script has ended in the middle of step {step}: it has caught an error, it seems",
        hint="let errors end the script, which is started again: `except Exception: …; raise`",
    )
