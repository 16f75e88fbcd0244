"""Attaches a ``Trainer``, and passes its trainings to restart mode or to ring mode."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from transformers import Trainer

from reknit._utils.errors import UsageError
from reknit.worker.api import State
from reknit.worker.integrations.trainer_handle import TrainerHandle
from reknit.worker.integrations.trainers import announce, wrap
from reknit.worker.process.current_session import is_ring_worker
from reknit.worker.state.loaders import Resizable

from .restart.training import Attachment, find_attachment
from .supported import reject_unsupported


def attach(
    trainer: Trainer,
    state: State | None = None,
    *,
    replay: bool = False,
    resizable: Resizable = False,
) -> None:
    """Save a Trainer's state between steps, and continue at the same batch after a restart.

    Call it before ``trainer.train()``. Under ``python`` or ``torchrun``, it changes nothing. It
    saves the model, the optimizer, the scheduler, the gradient scaler, the random generators, the
    position in the data, the Trainer's logs and running losses, and each callback that is an
    ``ExportableState`` or has ``state_dict()``. It also saves the Trainer's further modules and
    optimizers, TRL's buffered generations, and the plain data that the training changes in the
    attributes of the Trainer, the callbacks, the model and the data. A saved state takes
    precedence over ``resume_from_checkpoint``. The numbers that the Trainer logs are passed to
    :func:`reknit.log`. After a resize, ``gradient_accumulation_steps`` is changed during
    ``train()``, so that the global batch stays the same.

    With ``reknit run --ring``, the workers instead share the Trainer's gradient accumulation, and
    continue without a restart. ``replay``, ``resizable`` and the options of ``state`` then have no
    meaning. See docs/how-to/ring-trainer.md.

    Args:
        trainer: A ``transformers.Trainer``, or a subclass that keeps its training loop.
        state: Further items, and options such as ``snapshot_every``. A step is an optimizer step.
        replay: Whether a resume loads the consumed batches again. See :meth:`reknit.State.loop`.
        resizable: How the training loader continues at another world size. See
            :meth:`reknit.State.loop`.

    Raises:
        UsageError: If the arguments have the wrong types, or if a setting or the version of
            transformers is not supported. During ``train()``, if the script has
            changed the global batch size of the saved run.

    Example::

        import reknit.transformers

        trainer = Trainer(model=model, args=args, train_dataset=dataset)
        reknit.transformers.attach(trainer)
        trainer.train()
    """
    if not isinstance(trainer, Trainer):
        raise UsageError(
            "reknit.transformers.attach expects a transformers.Trainer, not a "
            f"{type(trainer).__name__}"
        )
    if is_ring_worker():
        wrap(trainer, "train", functools.partial(_train_in_ring, trainer, state))
        return
    handle = TrainerHandle(state, "reknit.transformers.attach", resizable=resizable)
    if not handle.saves:
        return
    attachment = find_attachment(trainer) or Attachment(trainer, handle)
    if attachment.is_explicit:
        raise UsageError(
            "reknit.transformers.attach was called twice for this Trainer",
            hint="remove the second call; the first one applies to every call of train()",
        )
    attachment.is_explicit = True
    attachment.handle = handle
    attachment.replay = replay
    wrap(trainer, "train", attachment.train)


def train_attached(
    trainer: Trainer, train: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call the base class's ``train`` for ``--attach``, and attach the Trainer if necessary."""
    if is_ring_worker():
        return _train_in_ring(trainer, None, train, *args, **kwargs)
    attachment = find_attachment(trainer)
    if attachment is None:
        attachment = Attachment(trainer, TrainerHandle(None, "--attach"))
        announce(trainer)
    return attachment.train(train, *args, **kwargs)


def _train_in_ring(trainer: Trainer, /, *args: Any, **kwargs: Any) -> Any:
    from .ring import training  # noqa: PLC0415 - Restart mode should not pay for these imports.

    reject_unsupported(trainer)
    return training.train(trainer, *args, **kwargs)
