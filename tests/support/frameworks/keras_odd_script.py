"""A Keras script with state in odd places. Arguments: folder, epochs. With a file `die` there the lead dies once."""

import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

os.environ["KERAS_BACKEND"] = "torch"

import keras
import numpy as np
import torch

import reknit.keras

folder = Path(sys.argv[1])
keras.utils.set_random_seed(0)
keras.mixed_precision.set_global_policy("mixed_float16")
rng = np.random.default_rng(0)
x = rng.normal(size=(70, 8)).astype("float32")
settings = SimpleNamespace(noise=0.1)
epochs_seen = 0


class Noisy(keras.Model):
    def __init__(self):
        super().__init__()
        self.first, self.last = keras.layers.Dense(8), keras.layers.Dense(1, dtype="float32")
        self.table = self.add_weight(shape=(1500, 1500), trainable=False)  # the best weights are large
        self._scale = 1.0

    def call(self, x, training=False):
        x = self.first(x) * self._scale
        return self.last(x + settings.noise * keras.random.normal(x.shape, dtype=x.dtype) if training else x)


class Odd(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        self.live = [one.value for one in self.model.trainable_weights]
        self.average = torch.nn.Linear(8, 1)

    def on_epoch_begin(self, epoch, logs=None):
        global epochs_seen  # noqa: PLW0603
        epochs_seen += 1
        settings.noise = rng.random() / epochs_seen
        self.model._scale *= 0.9
        if epoch == 1:
            self.model.first.trainable = False

    def on_epoch_end(self, epoch, logs=None):
        with torch.no_grad():
            self.average.weight += self.live[2].T
        logs["average"] = float(self.average.weight.detach().sum())
        if epoch == 0 and reknit.keras.is_lead() and (folder / "die").exists():
            (folder / "die").unlink()
            os.kill(os.getpid(), signal.SIGKILL)


model = Noisy()
model.compile(keras.optimizers.Nadam(keras.optimizers.schedules.ExponentialDecay(0.05, 5, 0.5)), "mse")
callbacks = [
    Odd(),
    keras.callbacks.EarlyStopping("loss", patience=9, restore_best_weights=True),
    keras.callbacks.ModelCheckpoint(folder / "{epoch}.weights.h5", save_weights_only=True),
    keras.callbacks.CSVLogger(folder / "log.csv"),
]
history = reknit.keras.fit(model, x, x.sum(1), epochs=int(sys.argv[2]), callbacks=callbacks)
end = {"history": history.history, "last": {n: one.value.detach().clone() for n, one in enumerate(model.weights)}}
model.load_weights(folder / "1.weights.h5")
end["first"] = {n: one.value.detach() for n, one in enumerate(model.weights)}
if reknit.keras.is_lead():
    torch.save(end, folder / "end")
