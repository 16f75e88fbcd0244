"""The reference for ring mode: gradient accumulation in plain PyTorch.

The loop takes only the sample order and the seed of each micro-batch from reknit.
"""

from __future__ import annotations

import torch
from torch.nn import functional

from harness.sample_order import micro_batches_of
from support.promises.workload import ENDLESS, MICRO_BATCH, SAMPLES, SEED, SLOTS, build, digest


class PlainLoop:
    """Trains in the calling process, as far as it is asked to."""

    def __init__(self) -> None:
        self._data, self._model, self._optimizer = build()
        self._digests: list[str] = []

    def digest_after(self, step: int) -> str:
        """Return the digest of the weights after the step with this index."""
        threads = torch.get_num_threads()
        torch.set_num_threads(1)
        try:
            while len(self._digests) <= step:
                self._train(len(self._digests))
                self._digests.append(digest(self._model.state_dict()))
        finally:
            torch.set_num_threads(threads)
        return self._digests[step]

    def _train(self, step: int) -> None:
        self._optimizer.zero_grad()
        batches = micro_batches_of(
            step, samples=SAMPLES, micro_batch=MICRO_BATCH, slots=SLOTS, epochs=ENDLESS, seed=SEED
        )
        for indices, seed in batches:
            inputs, targets = self._data[indices]
            torch.default_generator.manual_seed(seed)
            functional.mse_loss(self._model(inputs), targets).backward()
        for parameter in self._model.parameters():
            parameter.grad /= SLOTS
        self._optimizer.step()
