"""`model.fit` in a ring: its arguments become data, callbacks and a loop."""

# ruff: noqa: SLF001 - the library's own `fit` is made of such names; `unsupported_options` looks whether they are there

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from typing import Any

import keras
import torch
from keras.src.backend.torch.trainer import TorchEpochIterator, Trainer
from keras.src.trainers.data_adapters import array_slicing

from reknit.core.settings.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.session.ring_api import join

from . import batches, lead_files, second_fit, seed_generators, unsupported_options
from .fit_loop import FitLoop


def fit(model: keras.Model, /, *args: Any, **options: Any) -> keras.callbacks.History:
    """Train, as `model.fit(…)` with the same arguments; once in a script. `batch_size` is that of all workers together.

    Raises:
        UsageError: something was asked for that cannot be had in a ring; says what to do.
    """
    bound = inspect.signature(Trainer.fit).bind(model, *args, **options)
    bound.apply_defaults()
    said = dict(bound.arguments)
    model._assert_compile_called("fit")
    unsupported_options.check(model, said)
    second_fit.refuse_early(sys._getframe())
    said["epochs"] = min(said["epochs"], keras.config.max_epochs() or said["epochs"])
    if said["validation_split"] and said["validation_data"] is None:
        (said["x"], said["y"], said["sample_weight"]), said["validation_data"] = array_slicing.train_validation_split(
            (said["x"], said["y"], said["sample_weight"]), validation_split=said["validation_split"]
        )
    context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
    seed = torch.initial_seed() & 0x7FFFFFFF
    with contextlib.ExitStack() as stack:
        stack.enter_context(seed_generators.by_the_ring())
        for data in (said["x"], said["validation_data"]):
            stack.enter_context(batches.without_threads(data))
        names = ("x", "y", "sample_weight", "batch_size", "steps_per_epoch", "shuffle", "class_weight")
        iterator = TorchEpochIterator(**{name: said[name] for name in names})
        unsupported_options.check_data(iterator)
        model._symbolic_build(iterator=iterator)
        unsupported_options.check_layers(model)
        data = batches.of(iterator.data_adapter, context.slots if context is not None else 0, seed)
        callbacks = _callbacks(model, said, data.steps)
        files = stack.enter_context(lead_files.LeadFiles(callbacks.callbacks, shared=context is not None))
        loop = FitLoop(model, data, callbacks, files, said, seed=seed)
        with join() as ring:
            loop.run(ring)
        loop.end()
    return model.history


def _callbacks(model: keras.Model, said: dict[str, Any], steps: int) -> keras.callbacks.CallbackList:
    callbacks, verbose = said["callbacks"], said["verbose"]
    if not isinstance(callbacks, keras.callbacks.CallbackList):
        callbacks = keras.callbacks.CallbackList(
            callbacks,
            add_history=True,
            add_progbar=verbose != 0,
            model=model,
            verbose=verbose,
            epochs=said["epochs"],
            steps=steps,
        )
    unsupported_options.check_callbacks(callbacks.callbacks)
    # in a thread of their own they would end the training, or change the state, at a step that depends on the clock
    callbacks._async_train = callbacks._async_test = callbacks._async_predict = False
    for callback in callbacks.callbacks:
        if getattr(callback, "monitor_op", "") is None and hasattr(callback, "_set_monitor_op"):
            callback._set_monitor_op()  # it turns the sign of `min_delta`: who comes later would turn it once more
    return callbacks
