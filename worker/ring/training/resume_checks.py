"""Compares the configuration in a checkpoint with that of the run that resumes from it."""

from __future__ import annotations

import dataclasses

from torch.optim.lr_scheduler import LRScheduler

from reknit._utils.errors import NEW_RUN_HINT, CheckpointError, UsageError
from reknit.checkpoint.manifest import Manifest
from reknit.job.sampling.sample_order import SampleSchedule, schedule_of
from reknit.worker.process import script_misuse
from reknit.worker.ring.replica.tracked import Tracked


def resume_step(manifest: Manifest, schedule: SampleSchedule) -> int:
    """Return the step of this run's schedule at which training resumes from a checkpoint."""
    terms = manifest.terms
    try:
        if terms is None:
            # The event log was lost before this checkpoint, so only its seed is known.
            earlier = dataclasses.replace(schedule, seed=manifest.seed)
        else:
            earlier = schedule_of(terms)
        return schedule.resume_step(earlier, manifest.step)
    except UsageError as error:
        raise CheckpointError(
            f"cannot resume from checkpoint {manifest.checkpoint} (step {manifest.step}): {error}",
            hint=error.hint,
        ) from error


def check_within_schedule(manifest: Manifest, step: int, schedule: SampleSchedule) -> None:
    """Reject a checkpoint that resumes at a ``step`` beyond the end of this run."""
    if step > schedule.steps:
        raise CheckpointError(
            f"checkpoint {manifest.checkpoint} is at step {manifest.step}, but this run has "
            f"only {schedule.steps} steps in {schedule.epochs} epochs",
            hint="pass the total number of epochs to ring.steps, including the completed ones",
        )


def warn_if_rounding_differs(manifest: Manifest, block_size: int, gradient_dtype: str) -> None:
    """Warn if this run sums its gradients differently than the run that saved a checkpoint."""
    terms = manifest.terms
    if terms is None:
        return
    if terms.block_size != block_size:
        script_misuse.warn_once(
            "block size",
            f"warning: the checkpoint was trained with a block size of {terms.block_size}, "
            f"and this run uses {block_size}, so later steps are rounded differently. To "
            f"continue with bitwise identical results, pass --block-size {terms.block_size}",
        )
    if terms.gradient_dtype != gradient_dtype:
        script_misuse.warn_once(
            "gradient dtype",
            f"warning: the checkpoint was trained with {terms.gradient_dtype} gradients, and "
            f"this run uses {gradient_dtype}. To continue with bitwise "
            f"identical results, pass --gradient-dtype {terms.gradient_dtype}",
        )


def warn_if_schedule_is_outdated(
    manifest: Manifest, step: int, schedule: SampleSchedule, tracked: Tracked
) -> None:
    """Warn if LR schedulers were restored from a run with a different length or batch size."""
    names = [name for name, value in tracked.non_modules.items() if isinstance(value, LRScheduler)]
    saved_total = schedule.steps
    if manifest.terms is not None:
        saved_total = schedule_of(manifest.terms).steps
    if names and (manifest.step, saved_total) != (step, schedule.steps):
        script_misuse.warn_once(
            "outdated schedule",
            f"warning: the checkpoint was saved at step {manifest.step} of {saved_total}, and "
            f"this run resumes at step {step} of {schedule.steps}. load_state_dict() "
            "restored the saved position and settings (such as T_max or total_steps) of "
            f"{', '.join(names)}, so the schedule does not adapt to this run. To use another "
            f"schedule, compute the learning rate from step.index, or {NEW_RUN_HINT}",
        )
