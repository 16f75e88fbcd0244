"""The choices that define a generated training script, and the combinations of them that are
tested.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from .pairwise import Row, cover

RANKS = {"ddp": 3, "fsdp": 2, "hsdp": 4, "tensor": 2, "pipeline": 2}
EPOCHS, STEPS_PER_EPOCH, MAX_STEPS = 4, 5, 18
ACCUMULATE = 2  # An accumulation across steps spans the end of every other epoch.
EVALUATE_EVERY = 3
FIRST_STAGE_EPOCHS = 2

CHOICES = {
    "parallelism": tuple(RANKS),
    "optimizer": ("sgd", "adamw", "flattened", "zero"),
    "scheduler": ("none", "warmup_cosine", "per_epoch", "plateau"),
    "loader": (
        "shuffle",
        "sampler",
        "workers",
        "persistent",
        "stateful",
        "stream",
        "random",
        "own_generator",
    ),
    "wrapper": ("none", "progress_bar", "epoch_counter", "prefetcher"),
    "loop": ("epochs", "break", "prefetch", "iterator"),
    "trainings": ("one", "stages", "earlier_model"),
    "accumulation": ("none", "in_step", "across_steps", "across_steps_no_sync"),
    "evaluation": ("none", "per_epoch", "periodic"),
    "clear": ("before_forward", "after_update", "in_place"),
    "declared_first": ("model", "optimizer"),
    "snapshot_every": ("1", "3"),
    "interruption": ("sigkill", "abort", "exception", "sigterm_one", "sigterm_all", "stop"),
    "moment": (
        "first_step",
        "accumulation",
        "before_update",
        "epoch_end",
        "evaluation",
        "last_step",
    ),
    "epoch": ("first", "second", "later"),
}
CUDA_INTERRUPTIONS = ("nccl_timeout", "cuda_error", "out_of_memory")

# Each rule reads: if this choice has one of these values, that choice must have one of those
# values.
_RULES = (
    ("optimizer", {"zero"}, "parallelism", {"ddp"}),
    ("accumulation", {"across_steps_no_sync"}, "parallelism", {"ddp", "fsdp", "hsdp"}),
    ("scheduler", {"plateau"}, "evaluation", {"per_epoch", "periodic"}),
    ("loader", {"random"}, "loop", {"prefetch", "iterator"}),
    ("loop", {"prefetch", "iterator"}, "loader", {"stateful", "random"}),
    ("trainings", {"stages"}, "loop", {"epochs", "break"}),
    (
        "moment",
        {"accumulation"},
        "accumulation",
        {"in_step", "across_steps", "across_steps_no_sync"},
    ),
    ("moment", {"evaluation"}, "evaluation", {"per_epoch", "periodic"}),
    ("loader", {"persistent", "stateful", "random"}, "wrapper", {"none"}),
    ("loop", {"prefetch", "iterator"}, "wrapper", {"none"}),
    ("wrapper", {"epoch_counter"}, "loader", {"sampler", "workers"}),
    ("trainings", {"stages"}, "epoch", {"later"}),  # The interruption is in the second stage.
    ("moment", {"first_step"}, "epoch", {"first"}),
    ("moment", {"last_step"}, "epoch", {"later"}),
    # The first step creates communicators, and the process group's timeout does not apply to that.
    ("interruption", {"nccl_timeout"}, "moment", set(CHOICES["moment"]) - {"first_step"}),
)


@dataclass(frozen=True)
class Case:
    """One value of each of `CHOICES`, and the step in which the interruption occurs.

    Steps count from 1.
    """

    parallelism: str
    optimizer: str
    scheduler: str
    loader: str
    wrapper: str
    loop: str
    trainings: str
    accumulation: str
    evaluation: str
    clear: str
    declared_first: str
    snapshot_every: str
    interruption: str
    moment: str
    epoch: str
    step: int
    device: str

    @property
    def name(self) -> str:
        return "-".join(str(getattr(self, field)) for field in (*CHOICES, "step"))

    @property
    def ranks(self) -> int:
        return RANKS[self.parallelism]

    @property
    def last_step(self) -> int:
        return _last_step(self.loop)

    @property
    def is_graceful(self) -> bool:
        return self.interruption in ("sigterm_one", "sigterm_all", "stop")

    @property
    def may_precede_first_snapshot(self) -> bool:
        """The first snapshot waits for an optimizer step, and another rank may still be writing it
        in the next step.
        """
        return self.accumulation == "across_steps_no_sync" and self.step <= ACCUMULATE + 1

    @property
    def saves_before_stopping(self) -> bool:
        """`State` cannot save after a `break`, which it cannot distinguish from an exception on a
        single rank.
        """
        return self.is_graceful and not (
            self.moment == "last_step" and self.loop in ("break", "prefetch")
        )


def is_allowed(row: Row) -> bool:
    return all(
        row.get(name) not in values or other not in row or row[other] in needed
        for name, values, other, needed in _RULES
    )


def generate(seed: int, device: str = "cpu") -> list[Case]:
    """Return cases that contain every valid pair of choices."""
    rng = random.Random(seed)
    choices = dict(CHOICES)
    if device == "cuda":
        choices["interruption"] += CUDA_INTERRUPTIONS
    return [
        Case(**row, step=rng.choice(_possible_steps(row)), device=device)
        for row in cover(choices, is_allowed, rng)
    ]


def _last_step(loop: str) -> int:
    return EPOCHS * STEPS_PER_EPOCH if loop == "epochs" else MAX_STEPS


def _possible_steps(row: Row) -> list[int]:
    """Return the steps in which the row's moment occurs."""
    steps = {
        "first": range(3, STEPS_PER_EPOCH + 1),  # From step 3 on, all ranks have saved a snapshot.
        "second": range(STEPS_PER_EPOCH + 1, 2 * STEPS_PER_EPOCH + 1),
        "later": range(2 * STEPS_PER_EPOCH + 1, MAX_STEPS - 2),
    }[row["epoch"]]
    steps_per_update = ACCUMULATE if row["accumulation"].startswith("across_steps") else 1
    evaluate_every = EVALUATE_EVERY if row["evaluation"] == "periodic" else STEPS_PER_EPOCH
    return {
        "first_step": [1],
        "accumulation": [step for step in steps if step % ACCUMULATE],
        "before_update": [step for step in steps if step % steps_per_update == 0],
        "epoch_end": [step for step in steps if step % STEPS_PER_EPOCH == 0],
        "evaluation": [step for step in steps if step % evaluate_every == 0],
        "last_step": [_last_step(row["loop"])],
    }[row["moment"]]
