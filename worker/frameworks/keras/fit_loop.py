"""Keras's loop over epochs and batches, as a loop over the steps of the ring: a batch is a step.

What Keras does *before* a batch (`on_epoch_begin`, `on_train_batch_begin`) is done here at the end of the step before.
So it is in every state that is handed on or saved, and nobody does it twice: a schedule that halves the rate would.
"""

# ruff: noqa: SLF001 - as in `fit`

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import keras
from keras.src.utils.python_utils import pythonify_logs

from reknit.core.errors import StateError
from reknit.core.samples.sample_order import slot_seed
from reknit.worker.data import script_random_generators
from reknit.worker.data.batches import seed_all
from reknit.worker.process import script_misuse
from reknit.worker.session.ring_api import Ring
from reknit.worker.training_loop.step_api import Step

from . import batch_parts, seed_generators
from .batches import Data
from .kept_values import Counters, KeptValues
from .lead_files import LeadFiles
from .variables import Variables


class FitLoop:
    """See the module; tracked for where the loop is. `said`: the arguments of `fit`."""

    def __init__(
        self, model: Any, data: Data, callbacks: Any, files: LeadFiles, said: Mapping[str, Any], *, seed: int
    ) -> None:
        self._model, self._data, self._callbacks, self._files = model, data, callbacks, files
        self._said, self._seed = said, seed
        self._epochs = said["epochs"] - said["initial_epoch"]
        self._begun = -1  # the step whose beginning the callbacks have been told of
        self._stopped = False
        self._logs: dict[str, Any] = {}  # of the newest epoch
        self._generators = script_random_generators.Own(
            callbacks=callbacks.callbacks, data=said["x"], validation=said["validation_data"]
        )
        self._scripts = script_random_generators.kept_by_script(sys._getframe(), {})
        self._seed_for(-1)
        batch_parts.check(model, *data.first_batch())
        self._variables = Variables(model)
        self._kept = KeptValues(model, callbacks.callbacks, {"x": said["x"], "validation": said["validation_data"]})
        self._counters = Counters(model)

    def run(self, ring: Ring) -> None:
        """Go through the steps."""
        self._seed_for(-1)
        self._data.adapter.on_epoch_end()  # Keras does, and datasets count on it for their first order
        self._model.stop_training = False
        self._callbacks.on_train_begin()
        self._begin(0)
        self._generators.look_again()
        self._variables.track(ring)
        ring.track(loop=self, kept=self._kept, files=self._files)
        script_misuse.spare("unread")  # the loop is not the script's; `kept` has what its callbacks keep
        data = self._data
        for step in ring.steps(data.loader, slots=data.slots, epochs=self._epochs, seed=self._seed):
            if self._stopped:  # so says the state that this worker was given
                break
            if self._begun != step.index:  # a run that was complete goes on, with more epochs
                self._begin(step.index)
            self._follow(ring, step)
            self._train(step)
            self._follow(ring, step)
            if self._end(step):
                break
        self._files.end(ring)

    def end(self) -> None:
        """What follows the last step changes the weights (the best ones, averages), so the ring has ended before."""
        self._seed_for(-2)
        self._model.eval()
        self._model.optimizer.finalize_variable_values(self._model.trainable_weights)
        self._callbacks.on_train_end(logs=self._logs)

    def _follow(self, ring: Ring, step: Step) -> None:
        """Who writes and prints may be another one now."""
        if not self._files.follow(ring):
            return
        script_misuse.tell("keras", self._data.in_words(ring.size))
        if (bar := self._callbacks._progbar) is not None:
            bar.on_epoch_begin(self._said["initial_epoch"] + step.epoch)

    def _seed_for(self, step: int, after: int = 0) -> None:
        """For callbacks and validation: by the step they belong to, wherever in the ring's steps they are called."""
        seed = slot_seed(self._seed, step, -2 - after)
        seed_all(seed)
        self._generators.seed(seed)
        script_random_generators.seed_each(self._scripts, seed)
        seed_generators.begin()

    def _begin(self, index: int) -> None:
        epoch, batch = divmod(index, self._data.steps)
        self._seed_for(index)
        if batch == 0:
            self._model.reset_metrics()
            self._callbacks.on_epoch_begin(self._said["initial_epoch"] + epoch)
            self._data.begin_epoch()
            self._kept.check_datasets()
        self._callbacks.on_train_batch_begin(batch)
        self._begun = self._data.step = index
        self._variables.check()

    def _train(self, step: Step) -> None:
        """Compute this worker's parts of the batch, and step the optimizer."""
        model = self._model
        model.train()
        for part in step:
            self._check_place(step)
            if part is None:  # a batch with fewer samples than a step has slots
                continue
            seed_generators.begin()
            with self._variables.unchanged(), self._counters.watched(step.index):
                loss, things, samples = batch_parts.compute(model, part, training=True, whole=self._data.slots == 1)
            step.backward(loss, weight=things, scaler=self._variables.optimizer)  # type: ignore[arg-type]
            step.attach(str(samples).encode())
        self._check_place(step)
        self._seed_for(step.index, after=1)
        model._loss_tracker.update_state(step.loss or 0.0, sample_weight=sum(int(n) for _, n in step.attached))
        self._variables.optimizer.step()

    def _check_place(self, step: Step) -> None:
        if self._begun != step.index:
            raise StateError(
                f"the run has gone back to step {step.index}, whose beginning the callbacks cannot be told of any more",
                hint="a worker that is started again goes on from there",
            )

    def _end(self, step: Step) -> bool:
        """What Keras does behind a batch, and before the next one; True if a callback has ended the training."""
        model = self._model
        self._callbacks.on_train_batch_end(step.index % self._data.steps, model.get_metrics_result())
        if step.ends_epoch or model.stop_training:
            if not model.stop_training:
                self._data.adapter.on_epoch_end()
            epoch, logs = self._said["initial_epoch"] + step.epoch, dict(model.get_metrics_result())
            model.eval()
            logs |= self._validate(epoch)
            self._callbacks.on_epoch_end(epoch, logs)
            self._logs = pythonify_logs(logs)
            self._stopped = bool(model.stop_training)
        if not self._stopped and step.index + 1 < self._epochs * self._data.steps:
            self._begin(step.index + 1)
        return self._stopped

    def _validate(self, epoch: int) -> dict[str, Any]:
        """Each worker goes through the whole set: all come to the same bits, and to the same decisions."""
        said = self._said
        if said["validation_data"] is None or not self._model._should_eval(epoch, said["validation_freq"]):
            return {}
        x, y, weights = keras.utils.unpack_x_y_sample_weight(said["validation_data"])
        logs = self._model.evaluate(
            x=x,
            y=y,
            sample_weight=weights,
            batch_size=said["validation_batch_size"] or said["batch_size"],
            steps=said["validation_steps"],
            callbacks=self._callbacks,
            return_dict=True,
        )
        return {f"val_{name}": value for name, value in logs.items()}

    def state_dict(self) -> dict[str, Any]:
        """See `ring.track`."""
        return {
            "begun": self._begun,
            "batches": [self._data.batch, self._data.slots],
            "stopped": self._stopped,
            "stops": bool(self._model.stop_training),
            "logs": self._logs,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `ring.track`."""
        batch, slots = state["batches"]
        if (batch, slots) != (self._data.batch, self._data.slots):  # Keras's counters are numbers of batches
            raise StateError(f"the run has batch_size={batch} and --slots {slots}: go on with these")
        self._begun = self._data.step = state["begun"]
        self._stopped, self._model.stop_training, self._logs = state["stopped"], state["stops"], state["logs"]
