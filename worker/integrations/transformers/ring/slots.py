"""Makes the ring's slots the ``gradient_accumulation_steps`` that the script sees."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import wrapt

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import worker_context
from reknit.worker.ring.replica.restore import saved_slots

_replaced: list[int] = []  # The script's own values that the slots have replaced.


def apply_on_creation(arguments_class: type) -> None:
    """Apply the slots to all new ``TrainingArguments``, from which a script computes schedules."""

    def post_init(original: Callable[..., None], arguments: Any, args: Any, kwargs: Any) -> None:
        _apply(arguments)
        original(*args, **kwargs)

    wrapt.wrap_function_wrapper(arguments_class, "__post_init__", post_init)


def apply_to_trainer(trainer: Any) -> None:
    """Apply the slots again, because the script may have assigned another value."""
    accumulation = trainer.args.gradient_accumulation_steps
    _apply(trainer.args)
    slots = trainer.args.gradient_accumulation_steps
    if slots != accumulation and trainer.lr_scheduler is not None:
        raise UsageError(
            f"the script has created its scheduler with gradient_accumulation_steps="
            f"{accumulation}, but the run has {slots} slots",
            hint=f"pass --slots {accumulation}, or add --attach and set that value only when the "
            "script creates its TrainingArguments",
        )


def describe_batch(arguments: Any) -> str:
    """Describe the global batch, and that of torchrun if it differs."""
    size, slots = arguments.train_batch_size, arguments.gradient_accumulation_steps
    text = (
        f"the global batch is {slots * size} samples ({slots} slots of {size}) for any number of "
        "workers"
    )
    torchrun_slots = (_replaced[-1] if _replaced else slots) * _max_workers()
    if slots != torchrun_slots:
        text += (
            f"; torchrun with {_max_workers()} ranks would use {torchrun_slots * size} samples, "
            f"like --slots {torchrun_slots}"
        )
    return text


def _apply(arguments: Any) -> None:
    accumulation = arguments.gradient_accumulation_steps
    slots, workers = _chosen_slots(), _max_workers()
    if workers > 1 and slots <= 1:
        problem = f"a Trainer on {workers} workers needs --slots, which sets its global batch"
        if slots:
            problem = f"{workers} workers cannot share a step that has a single micro-batch"
        python = f"--slots {accumulation}" if accumulation > 1 else "use a single worker"
        raise UsageError(
            problem,
            hint=f"add --slots {accumulation * workers} for the global batch of torchrun with "
            f"{workers} ranks, or {python} for that of plain python",
        )
    if slots and slots != accumulation:
        _replaced.append(accumulation)
        arguments.gradient_accumulation_steps = slots


@functools.cache
def _chosen_slots() -> int:
    """Return the slots of ``--slots`` or of the resumed run, or 0 if there are neither."""
    context = worker_context()
    return context.slots or (saved_slots(context) if context.resume else 0)


def _max_workers() -> int:
    """Return the size for which the run was submitted. Scaling does not change it."""
    context = worker_context()
    return context.nproc_per_node * context.max_nodes
