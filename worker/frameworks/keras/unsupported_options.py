"""What `model.fit` can do and a ring cannot: refused by name, before the first step, with what to do."""

# ruff: noqa: SLF001 - as in `fit`

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import keras
from keras.src.backend.torch.trainer import Trainer
from keras.src.trainers import data_adapters
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from reknit.core.errors import UsageError

_ARGUMENTS = (
    "self x y batch_size epochs verbose callbacks validation_split validation_data shuffle class_weight sample_weight "
    "initial_epoch steps_per_epoch validation_steps validation_batch_size validation_freq"
)
_NEEDED = ("_symbolic_build", "_compute_loss", "_should_eval", "_flatten_layers", "_assert_compile_called")
_OWN_CHECKPOINTS = "leave it out: reknit run --job NAME --checkpoint-every-seconds 60 goes on where the run was"
_OWN_LOGS = "log with CSVLogger, or in a callback of your own under `if reknit.keras.is_lead():`"
_CALLBACKS = {
    "BackupAndRestore": _OWN_CHECKPOINTS,
    "OrbaxCheckpoint": _OWN_CHECKPOINTS,
    "TensorBoard": _OWN_LOGS,
    "RemoteMonitor": _OWN_LOGS,
}
_NUMBERED = "give fit arrays, a keras.utils.PyDataset with a length, or a torch DataLoader over a dataset with one"


def _refuse(found: Iterable[tuple[Any, str, str]]) -> None:
    for holds, what, hint in found:
        if holds:
            raise UsageError(f"model.fit cannot train in a ring with {what}", hint=hint)


def check(model: Any, said: Mapping[str, Any]) -> None:
    """Look at the library, the model and the arguments of `fit`."""
    known = " ".join(inspect.signature(Trainer.fit).parameters) == _ARGUMENTS
    known = known and all(hasattr(model, name) for name in _NEEDED)
    step = getattr(model.train_step, "__func__", None)
    validation = said["validation_data"]
    _refuse([
        (not known, f"keras {keras.__version__}, whose fit reknit does not know", "pip install keras==3.16.0"),
        (
            step is not Trainer.train_step or type(model).make_train_function is not Trainer.make_train_function,
            f"a train_step of {type(model).__name__}'s own: it steps the optimizer, and a worker has a part of a batch",
            "override compute_loss or compute_metrics in its place, or write the loop with ring.steps (docs/script.md)",
        ),
        (keras.distribution.distribution() is not None, "keras.distribution", "leave out set_distribution"),
        (model.jit_compile, "jit_compile=True", "leave it out"),
        (model.steps_per_execution != 1, "steps_per_execution", "leave it out: on torch it only calls callbacks less"),
        (said["epochs"] <= said["initial_epoch"], "no epoch to train", "epochs counts from 0, not from initial_epoch"),
        (isinstance(validation, Iterator), "a generator as validation_data: it goes on from epoch to epoch", _NUMBERED),
        (
            isinstance(validation, DataLoader) and validation.persistent_workers,
            "persistent_workers in validation_data: their random numbers go on from epoch to epoch",
            "leave it out there",
        ),
    ])  # fmt: skip


def check_data(iterator: Any) -> None:
    """Look at the training data."""
    adapter = iterator.data_adapter
    loader = adapter.get_torch_dataloader() if isinstance(adapter, data_adapters.TorchDataLoaderAdapter) else None
    served = loader is not None or isinstance(adapter, data_adapters.ArrayDataAdapter | data_adapters.PyDatasetAdapter)
    kind = type(adapter).__name__.removesuffix("Adapter")
    _refuse([(not served, f"{kind}: its samples have no numbers by which workers could share them", _NUMBERED)])
    _refuse([
        (loader is not None and isinstance(loader.dataset, IterableDataset), "an IterableDataset", _NUMBERED),
        (not adapter.num_batches, "data without an end, or without a batch", _NUMBERED),
        (
            loader is not None and (loader.batch_size is None or type(loader.batch_sampler) is not BatchSampler),
            "a DataLoader without a batch_size",
            "give it batch_size and sampler, or make the batches in a keras.utils.PyDataset",
        ),
        (
            iterator.num_batches != adapter.num_batches,
            f"steps_per_epoch={iterator.num_batches}, where the data have {adapter.num_batches} batches",
            "leave it out: an epoch uses each sample once",
        ),
    ])  # fmt: skip


def check_layers(model: Any) -> None:
    """Look at a model that is built."""
    _refuse([(not model.trainable_weights, "a model that has no trainable weights", "unfreeze some")])
    for layer in model._flatten_layers():
        _refuse([
            (
                getattr(layer, "stateful", False) is True,
                f"the stateful layer {layer.name}: each row of a batch goes on from the batch before",
                "say stateful=False, and train on longer sequences",
            ),
            (
                isinstance(layer, keras.layers.SpectralNormalization),
                f"{layer.name}, a SpectralNormalization: it changes weights in the forward pass",
                "give the kernel a constraint in its place",
            ),
        ])  # fmt: skip
    _refuse(
        (one.overwrite_with_gradient, f"{one.path}, whose gradient is a value (float8)", "train in bfloat16")
        for one in model.trainable_weights
    )


def check_callbacks(callbacks: Iterable[Any]) -> None:
    """Look at the callbacks."""
    kinds = {kind.__name__ for one in callbacks for kind in type(one).__mro__ if kind.__module__.startswith("keras.")}
    _refuse((name in kinds, f"the callback {name}", hint) for name, hint in _CALLBACKS.items())
