"""A script that uses a framework's own Trainer: under `reknit run` that trains in the ring.

Otherwise each worker would train a model of its own, and all would write the same files. The script's source need not
show it: a Trainer may be made by `LightningCLI`, from a configuration, or in an installed package. So it is the
library's method that is taken over, whoever calls it.
"""

from __future__ import annotations

import functools
import importlib
import os
import re
from types import ModuleType
from typing import Any

import wrapt

from reknit.core.errors import UsageError
from reknit.core.settings.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process import script_misuse
from reknit.worker.session import current_session
from reknit.worker.torchrun_script.recognise import sources

_SERVED = (
    ("transformers.trainer", "train", "reknit.transformers", "RingTraining"),
    ("lightning.pytorch.trainer.trainer", "fit", "reknit.lightning", "Trainer"),
)
"""Module of a `Trainer`, its method that trains; module and name of the class that does so in a ring."""
_MAKES_TRAINER = re.compile(rb"Trainer\b|LightningCLI")
_COUNTS = re.compile(rb"\b(world_size|WORLD_SIZE|num_devices|num_training_batches)\b|batch_idx(?= *[-+*/%<>]|\s*==)")
_VISIBLE = "CUDA_VISIBLE_DEVICES"
_OWN_LOOP = "write the loop with the ring's steps (docs/script.md), or start the script with `reknit run --restart`"
_REFUSED = (
    ("pytorch_lightning", "Trainer.fit", "import lightning.pytorch as pl: the same under its newer name"),
    ("lightning.fabric", "Fabric.backward", _OWN_LOOP),
    ("lightning_fabric", "Fabric.backward", _OWN_LOOP),
    ("keras", "Model.train_on_batch", f"call model.fit; or, as a Keras model is a torch module, {_OWN_LOOP}"),
)
"""Module, method that would train without the ring, and what to do instead."""


class Seen:
    """What `serve` has read in the script.

    Attributes:
        unchanged: it knows nothing of reknit.
        counts: a name by which it asks how many processes there are, or counts the batches of one; empty: none.
    """

    unchanged = False
    counts = ""


def serve(script: str, module: bool = False) -> None:
    """Prepare a worker for a script; nothing is imported that the script would not import.

    Args:
        script: its path, or its name if it is a `module`.
        module: see `script`.
    """
    read = list(sources(script, module))
    packages = {name.partition(".")[0] for _, names in read for name in names}
    texts = b"".join(text for text, _ in read)
    Seen.unchanged = "reknit" not in packages
    Seen.counts = found[0].decode() if (found := _COUNTS.search(texts)) else ""
    trainer = packages & {"transformers", "trl", "lightning"} and _MAKES_TRAINER.search(texts)
    if (trainer or "keras" in packages) and b"cuda:" not in texts:
        _take_one_gpu()
    for theirs, method, home, name in _SERVED:
        wrapt.register_post_import_hook(functools.partial(_take_over, method, home, name), theirs)
    wrapt.register_post_import_hook(_take_over_fit, "keras")
    for theirs, path, hint in _REFUSED:
        wrapt.register_post_import_hook(functools.partial(_refuse, path, hint), theirs)
    if "reknit" not in packages:
        wrapt.register_post_import_hook(
            lambda found: found.register_optimizer_step_post_hook(_say_if_alone), "torch.optim.optimizer"
        )


def own_gpu(worker: str, visible: str, count: int) -> str:
    """Which of `count` GPUs is a worker's, as `CUDA_VISIBLE_DEVICES` names it; that says `visible` so far."""
    number = int(worker.rpartition("-")[2]) % count
    return visible.split(",")[number].strip() if visible else str(number)


def _take_one_gpu() -> None:
    """A Trainer takes the first GPU that it sees, or all; so each of a node's workers sees only its own."""
    context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
    count = importlib.import_module("torch").cuda.device_count()  # asks NVML: CUDA has not begun afterwards
    if context is not None and count > 1:
        os.environ[_VISIBLE] = own_gpu(context.worker, os.environ.get(_VISIBLE, ""), count)


def _in_session() -> bool:
    """The ring is joined, or the script trains by itself for each leased shard, as it means to."""
    session = current_session.current()
    if session is None:
        return False
    from reknit.worker.session.session_without_ring import LeaseSession  # noqa: PLC0415 - loads the bus

    return session.at_work > 0 or not isinstance(session, LeaseSession)


def _take_over(method: str, home: str, name: str, module: ModuleType) -> None:
    plain = getattr(module.Trainer, method)

    @functools.wraps(plain)
    def in_ring(trainer: Any, /, *args: Any, **options: Any) -> Any:
        if _in_session():
            return plain(trainer, *args, **options)
        ours, kind = getattr(importlib.import_module(home), name), type(trainer)
        if kind is module.Trainer:
            trainer.__class__ = ours
        elif not issubclass(kind, ours):  # as if it had been derived from ours
            trainer.__class__ = type(kind.__name__, (kind, ours), {"__module__": kind.__module__})
        return getattr(ours, method)(trainer, *args, **options)

    setattr(module.Trainer, method, in_ring)


def _take_over_fit(keras: ModuleType) -> None:
    def in_ring(plain: Any, model: Any, args: Any, options: Any) -> Any:
        if _in_session():
            return plain(*args, **options)
        if keras.backend.backend() != "torch":
            raise UsageError(
                f"Keras runs on {keras.backend.backend()}: each worker would train a model of its own",
                hint="the ring trains on torch: KERAS_BACKEND=torch reknit run …, and leave out what sets another one",
            )
        return importlib.import_module("reknit.keras").fit(model, *args, **options)

    wrapt.wrap_function_wrapper(keras, "Model.fit", in_ring)


def _refuse(path: str, hint: str, module: ModuleType) -> None:
    def refused(plain: Any, _instance: Any, args: Any, options: Any) -> Any:
        if _in_session():
            return plain(*args, **options)
        raise UsageError(f"with {module.__name__}.{path} each worker would train a model of its own", hint=hint)

    wrapt.wrap_function_wrapper(module, path, refused)


def _say_if_alone(*_: object) -> None:
    """An optimizer has stepped. Not refused: a search for a learning rate may come before the training."""
    if current_session.current() is None and not current_session.trained():
        script_misuse.tell(
            "alone",
            "an optimizer steps outside of the ring: this worker trains a model of its own, and nothing is shared or "
            "kept. Wrap the model in DistributedDataParallel (docs/torchrun.md), or use ring.steps (docs/script.md)",
        )
