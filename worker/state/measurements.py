"""The values that the ranks all-reduce at a coordination point, to decide when to save."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Sequence
from typing import get_type_hints

from reknit._utils.errors import UsageError


class ResizeWindow(enum.IntEnum):
    """When the open loops allow a change of the world size.

    The highest value of any rank applies.
    """

    ALWAYS = 0
    NOW = 1  # Only between epochs, and an epoch is about to start.
    LATER = 2  # Only between epochs, and an epoch has started.


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """The observations of one rank, or their combination over all ranks.

    The combination has the maximum of each field, so a flag is set if any rank sets it. Only
    ``lowest_step`` and ``stop_timeout`` have the minimum.

    All ranks receive the same combination, so only the combination may decide whether a collective
    runs. Each field is sent as a float, and must therefore be a bool, int, float or ``IntEnum``.
    """

    # Progress. A rank puts its number of steps into both fields, which yields their range.
    step: int = 0
    lowest_step: int = 0

    # Timings, in seconds.
    step_seconds: float = 0.0  # To run one step.
    snapshot_seconds: float = 0.0  # To take and replicate a snapshot, or 0 before the first one.
    digest_seconds: float = 0.0  # To hash the weights, with which a resume is verified.
    since_snapshot: float = 0.0
    since_checkpoint: float = 0.0

    # Obstacles to a save.
    must_postpone_save: bool = False  # The script could not resume from this point.
    is_snapshot_pinned: bool = False  # A check may have to restart from the latest snapshot.
    incomplete_update: bool = False  # An optimizer step may have had too few samples.

    # Stops.
    stop_requested: bool = False  # By the agent.
    signaled: bool = False  # A rank has received SIGTERM directly.
    stop_timeout: float = 0.0  # The seconds for which a stop may wait for an optimizer step.
    saver_running: bool = False  # The agents are writing the latest snapshot to storage.
    saver_succeeded: bool = False  # The agents have written that snapshot.

    # Checkpoints.
    trainer_saved: bool = False  # A Trainer has saved its own checkpoint since the latest snapshot.
    writing: bool = False  # A checkpoint is being written or committed.
    requested_step: int = 0  # A user has requested a checkpoint of at least this step.

    # Gradient accumulation.
    accumulating: bool = False  # An optimizer has not applied its gradients yet.
    update_step: int = 0  # The step in which an optimizer last stepped.
    update_interval: int = 1  # The highest number of steps between two steps of one optimizer.

    # Changes of the cluster.
    may_resize: bool = False  # The job is elastic, and keeps snapshots in memory.
    resize_window: ResizeWindow = ResizeWindow.ALWAYS
    resize_deferred: bool = False  # A resize is waiting for the end of the epoch.

    # Checks of the results.
    resume_mismatch: bool = False  # A repeated step has given a different result.
    non_finite_loss: bool = False  # The state must be checked before the next snapshot.
    loss_priority: int = 0  # The rank with the highest value reports the loss spikes.
    has_accelerator: bool = False  # The steps run asynchronously on a device such as a GPU.

    @property
    def has_snapshot(self) -> bool:
        """Whether the ranks have timed a snapshot of this training."""
        return self.snapshot_seconds != 0

    @property
    def is_stopping(self) -> bool:
        """Whether the agent has requested a stop, or a rank has received SIGTERM."""
        return self.stop_requested or self.signaled

    @property
    def is_resumable(self) -> bool:
        """Whether the script could resume from a snapshot of this point."""
        return not (self.must_postpone_save or self.incomplete_update)

    def check_steps_are_equal(self) -> None:
        """Raise ``UsageError`` unless all ranks have completed the same number of steps."""
        if self.step != self.lowest_step:
            raise UsageError(
                f"the ranks have completed between {self.lowest_step} and {self.step} "
                "iterations of state.loop(), but all ranks must run the same iterations",
                hint=(
                    "give each rank the same number of batches, and do not wrap loops that only "
                    "some ranks run"
                ),
            )


_FIELD_TYPES = get_type_hints(Measurements)
# These are sent negated, so that one all-reduce with MAX also yields their minimum.
_MINIMUM_FIELDS = frozenset({"lowest_step", "stop_timeout"})


def pack(measured: Measurements) -> list[float]:
    """Encode one rank's measurements for an all-reduce with MAX."""
    return [_sign(name) * float(getattr(measured, name)) for name in _FIELD_TYPES]


def unpack(values: Sequence[float]) -> Measurements:
    """Decode the elementwise maximum of the results of :func:`pack`."""
    fields = {}
    for (name, field_type), value in zip(_FIELD_TYPES.items(), values, strict=True):
        fields[name] = field_type(_sign(name) * value)
    return Measurements(**fields)


def _sign(name: str) -> int:
    return -1 if name in _MINIMUM_FIELDS else 1
