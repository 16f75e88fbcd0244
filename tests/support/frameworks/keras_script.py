"""keras.io's convnet for MNIST, on made-up data and with what people add to it; it knows nothing of reknit.

Arguments: folder, epochs, and `arrays`, `loader` or `dataset`. Steps are slow while the folder has a file `slow`.
"""

import os
import sys
import time
from pathlib import Path

os.environ["KERAS_BACKEND"] = "torch"

import keras
import numpy as np
import torch
from keras import layers

folder, epochs, kind = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
keras.utils.set_random_seed(1)
labels = np.random.randint(4, size=250)
images = (np.random.rand(250, 10, 10, 1) + 0.1 * labels[:, None, None, None]).astype("float32")
weight = keras.Variable(0.0, trainable=False)
losses = []


def loss(y, predicted):
    return keras.losses.sparse_categorical_crossentropy(y, predicted) + weight * keras.ops.max(predicted, axis=-1)


class Batches(keras.utils.PyDataset):
    def __init__(self):
        super().__init__(workers=2)
        self.rows, self.rng = np.arange(200), np.random.default_rng(0)

    def __len__(self):
        return 5

    def __getitem__(self, index):
        rows = self.rows[index * 48 : index * 48 + 48]
        return images[rows] + self.rng.normal(0, 0.01, (len(rows), 1, 1, 1)).astype("float32"), labels[rows]

    def on_epoch_end(self):
        np.random.shuffle(self.rows)


class Samples(torch.utils.data.Dataset):
    noise = layers.GaussianNoise(0.01)

    def __len__(self):
        return 200

    def __getitem__(self, row):
        return self.noise(images[row], training=True), labels[row]


class Warm(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        self.steps = 0

    def on_epoch_begin(self, epoch, logs=None):
        self.began = time.time()  # another one on each worker
        self.model.get_layer("drop").rate *= 0.9

    def on_train_batch_begin(self, batch, logs=None):
        self.steps += 1
        weight.assign_add(0.001)

    def on_train_batch_end(self, batch, logs=None):
        losses.append(logs["loss"])
        slow()


def slow():
    """So that a worker which is started again finds the run still going: as long as the test wants it."""
    if (folder / "slow").exists():
        time.sleep(0.5)


model = keras.Sequential(
    [
        keras.Input((10, 10, 1)),
        layers.RandomFlip("horizontal"),
        layers.Conv2D(4, 3, activation="relu", kernel_regularizer="l2"),
        layers.BatchNormalization(momentum=0.8),
        layers.MaxPooling2D(),
        layers.Flatten(),
        layers.Dropout(0.3, name="drop"),
        layers.Dropout(0.1, seed=3),
        layers.Dense(4, activation="softmax"),
    ]
)
optimizer = keras.optimizers.Adam(0.02, use_ema=True, ema_momentum=0.5, gradient_accumulation_steps=2)
model.compile(loss=loss, optimizer=optimizer, metrics=["accuracy"])
callbacks = [
    Warm(),
    keras.callbacks.EarlyStopping(patience=epochs // 2, min_delta=0.01, restore_best_weights=True),
    keras.callbacks.ReduceLROnPlateau(patience=2, factor=0.8, min_delta=0.05),
    keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate * 0.98),
    keras.callbacks.ModelCheckpoint(folder / "best.weights.h5", save_best_only=True, save_weights_only=True),
    keras.callbacks.CSVLogger(folder / "log.csv"),
]
data = {"x": images, "y": labels, "batch_size": 48, "validation_split": 0.2, "class_weight": {0: 2.0}}
if kind != "arrays":
    loader = torch.utils.data.DataLoader(Samples(), batch_size=48, shuffle=True, num_workers=1)
    data = {"x": loader if kind == "loader" else Batches(), "validation_data": (images[200:], labels[200:])}
history = model.fit(**data, epochs=epochs, callbacks=callbacks, verbose=2)

end = {"history": history.history, "losses": losses, "score": model.evaluate(images, labels, verbose=0)}
model.save(folder / "model.keras")
saved = keras.saving.load_model(folder / "model.keras", custom_objects={"loss": loss})
model.load_weights(folder / "best.weights.h5")
for name, variables in (("saved", saved.weights), ("optimizer", saved.optimizer.variables), ("best", model.weights)):
    end[name] = {number: one.value.detach() for number, one in enumerate(variables)}
own = folder / f"end-{os.getpid()}"
torch.save(end, own)
own.replace(folder / "end")
