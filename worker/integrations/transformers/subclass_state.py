"""The state that subclasses of the Trainer add, apart from modules."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import nn
from transformers import TrainerCallback

from reknit._utils.errors import StateError
from reknit.checkpoint.formats.non_tensor_codec import Encoder
from reknit.worker.state.items.accelerate_items import unwrap_optimizer
from reknit.worker.state.items.items import accessors, has_state_dict, is_data_source

from . import _compat

_STANDARD_ATTRIBUTES = (
    "optimizer",
    "lr_scheduler",
    "train_dataset",
    "eval_dataset",
    "data_collator",
)


class BufferedGenerations:
    """The completions that TRL's online trainers generate once and then use for several steps.

    For example, a ``GRPOTrainer`` generates completions in step 8 and trains on them until step 11.
    A resume at step 10 needs these buffers, because the updated model would generate different
    completions. After a restore, all ranks must call :meth:`discard_if_incomplete`.

    Args:
        trainer: The ``Trainer``.
        warn: Called with the reason why a resume may not be exact.
    """

    def __init__(self, trainer: Any, warn: Callable[[str], None]) -> None:
        self._trainer = trainer
        self._warn = warn
        self._initial = _compat.generation_buffers(trainer)
        # Whether `discard_if_incomplete` must run its collective. This depends only on the layout,
        # which is the same on all ranks.
        self._needs_check = False
        # The attributes that `load_state_dict` has set. It is empty if this rank had saved none.
        self._restored_names: list[str] = []

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's buffers, and the position in them."""
        buffers = _compat.generation_buffers(self._trainer)
        if problem := _serialization_problem(buffers, "trainer"):
            self._warn(f"a resume generates the buffered completions again, because {problem}")
            buffers = {}
        return {"layout": self._layout(), "buffers": buffers}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the buffers, unless the world size or another setting in `_layout` has changed.

        If the buffers are not restored, TRL generates new completions.
        """
        if saved["layout"] == self._layout():
            vars(self._trainer).update(saved["buffers"])
            self._restored_names = list(saved["buffers"])
            self._needs_check = True

    def discard_if_incomplete(self, is_true_on_all: Callable[[bool], bool]) -> None:
        """Undo a restore unless all ranks had saved their buffers.

        If one rank generates completions again, all ranks must take part.

        This is collective, unlike :meth:`load_state_dict`, because the ranks may load their items
        in different orders.
        """
        if not self._needs_check:
            return
        self._needs_check = False
        names = self._restored_names
        if is_true_on_all(bool(names)):
            return
        if names:
            self._warn(
                "all ranks generate the buffered completions again, because a rank failed to "
                "save its buffers"
            )
            for name in names:
                delattr(self._trainer, name)
            vars(self._trainer).update(self._initial)

    def _layout(self) -> list[int | None]:
        args = self._trainer.args
        return [
            args.world_size,
            args.gradient_accumulation_steps,
            getattr(args, "steps_per_generation", None),
        ]


def stateful_attributes(
    trainer: Any, declared: Iterable[Any], warn: Callable[[str], None]
) -> dict[str, Any]:
    """Return the Trainer's undeclared objects with ``state_dict()``, such as a second optimizer."""
    seen = {id(unwrap_optimizer(item)) for item in (*declared, trainer.optimizer)}
    items = {}
    for name, value in vars(trainer).items():
        if name in _STANDARD_ATTRIBUTES or isinstance(value, nn.Module | TrainerCallback):
            continue
        item = unwrap_optimizer(value)
        is_stateful = has_state_dict(type(item)) and not is_data_source(item)
        if not is_stateful or id(item) in seen:
            continue
        seen.add(id(item))

        try:
            problem = _serialization_problem(accessors(item).read(), name)
        except Exception as error:  # noqa: BLE001 - The script itself may never call this method.
            problem = f"its state_dict() raised {error!r}"
        if problem:
            warn(f"trainer.{name} is not saved, because {problem}")
        else:
            items[f"trainer_{name}"] = item
    return items


def _serialization_problem(value: object, path: str) -> str | None:
    try:
        Encoder(lambda _tensor, _path: 0).encode(value, path)
    except StateError as error:
        return str(error)
    return None
