"""Keeps a node that starts after the end of its job from repeating the training."""

from __future__ import annotations

from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import call_with_retries
from reknit.job.run.join_policy import is_late_for

from .run_spec import LaunchSpec


class AlreadyCompleted(Exception):
    """This node is requeued or late, and its own submission has completed the training."""


def skip_if_completed(launch: LaunchSpec) -> None:
    """Raise `AlreadyCompleted` if this node may be late, and the job has completed its command."""
    spec = launch.spec
    if not launch.may_be_late or spec.fresh or spec.resume or spec.history_request:
        return
    last = call_with_retries(RunRecords.of(spec, launch.job).latest, spec.checkpoint_dir)
    if last and is_late_for(last, spec):
        raise AlreadyCompleted(
            f"run {last.run} of job {launch.job} has already completed this command, so this node "
            "trains nothing; add --resume never to train again from step 0, or --resume latest to "
            "extend that run"
        )
