"""Learning rate schedules of a run that goes on longer than it was made for.

A schedule's state holds its length too: loaded as it is, a run of two epochs that goes on to four would step a
`OneCycleLR` beyond its end, which is an error, or train on with the rate that a `CosineAnnealingLR` ends with, which
nobody sees. So where the run's length has changed and the script has made the schedule for another length than the
checkpoint says, it is brought to its place by its own steps: from there on the rates are those of a run that was always
that long.

    schedules = Schedules(tracked)      before the checkpoint's state is loaded
    schedules.lengthen()                after it
"""

from __future__ import annotations

import copy
import sys
import warnings
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, MultiplicativeLR

from reknit.runtime.errors import CheckpointError
from reknit.worker.state.tracked import Tracked

_LENGTHS = (
    *("total_steps", "T_max", "total_iters", "milestones", "_milestones", "T_0"),  # torch's
    *("max_steps", "max_epochs", "num_training_steps", "t_initial"),  # what others call it
)
_OF_GROUPS = ("lr", "initial_lr", "max_lr", "min_lr", "momentum", "base_momentum", "max_momentum", "betas")
"""What schedules change in an optimizer's groups."""


class Schedules:
    """The tracked schedules as the script has made them, before anything is loaded into them."""

    def __init__(self, tracked: Tracked) -> None:
        self._made = {
            name: (schedule, copy.deepcopy(schedule.state_dict()), _rates(schedule))
            for name, schedule in tracked.others.items()
            if isinstance(schedule, LRScheduler)
        }

    def lengthen(self, counted: int = 0, step: int = 0) -> None:
        """Bring those that were made for another length to the place that the checkpoint says.

        It has `counted` steps, which are `step` steps of this run's batches: a schedule that has as many goes by steps.
        One that ends before that place is a `CheckpointError`, and so are two that differ and share an optimizer.
        """
        seen: dict[int, str] = {}
        for name, (schedule, made, rates) in self._made.items():
            loaded = schedule.state_dict()
            was, is_now = _lengths(loaded), _lengths(made)
            by_function = isinstance(schedule, (LambdaLR, MultiplicativeLR))  # its length is in the script
            if was == is_now and not by_function:
                continue
            place = int(loaded["last_epoch"]) if "last_epoch" in loaded else None
            place = step if place == counted else place
            other = seen.setdefault(id(schedule.optimizer), name)
            if other != name and by_function:
                continue
            if other != name:
                raise CheckpointError(
                    f"{other} and {name} schedule one optimizer, and both were made for another length than before",
                    hint="make one SequentialLR or ChainedScheduler of them, or go on with the length of before",
                )
            self._step_to(name, schedule, made, rates, place)
            if not by_function:
                said = f"reknit: {name} goes on with {is_now}, not {was} as in the checkpoint"
                print(said, file=sys.stderr, flush=True)  # noqa: T201 - the worker's log

    def _step_to(
        self, name: str, schedule: LRScheduler, made: dict[str, Any], rates: list[dict[str, Any]], place: int | None
    ) -> None:
        kind = type(schedule).__name__
        if place is None:
            raise CheckpointError(
                f"{name} ({kind}) was made for another length, and does not tell where it is",
                hint="go on with the length of before, or use a SequentialLR",
            )
        groups = schedule.optimizer.param_groups
        for group, first in zip(groups, rates, strict=True):
            group.update(first)
        schedule.load_state_dict(copy.deepcopy(made))
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # torch would have the optimizer step in between
                for _ in range(place - int(made["last_epoch"])):
                    schedule.step()
        except ValueError as error:
            raise CheckpointError(
                f"{name} ({kind}) ends before the place that the checkpoint has come to: {error}",
                hint="make it for the whole run, with the steps or epochs that are done already",
            ) from error


def _rates(schedule: LRScheduler) -> list[dict[str, Any]]:
    return [{key: group[key] for key in _OF_GROUPS if key in group} for group in schedule.optimizer.param_groups]


def _lengths(state: dict[str, Any]) -> str:
    """How long a schedule is, in words; of one that is made of others, with theirs."""
    own = [f"{name.strip('_')}={_plain(state[name])}" for name in _LENGTHS if name in state]
    inner = [_lengths(part) for part in state.get("_schedulers", ())]
    return ", ".join([*own, *filter(None, inner)])


def _plain(value: Any) -> Any:
    return sorted(value) if isinstance(value, dict) else value
