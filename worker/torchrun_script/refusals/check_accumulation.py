"""Does the script change gradients between two calls of `loss.backward()` in a step? Looked at in the first steps.

Under torchrun they are the mean over all processes by then, unless it has said `no_sync`; here they are one process's.
"""

from __future__ import annotations

from reknit.worker.process import script_misuse
from reknit.worker.torchrun_script.distributed_model import SteeredModel


class AccumulationCheck:
    """See the module."""

    def __init__(self) -> None:
        self._sums: list[str] = []

    def before_backward(self) -> None:
        """Say it if they are not what the last one has left."""
        before, self._sums = self._sums, []
        if before and before != _sums():
            script_misuse.tell(
                "changed between rounds",
                "the script changes gradients between two calls of loss.backward() in a step: under torchrun that "
                "acts on the mean over all processes, here on each one's own. Do it right before optimizer.step()",
            )

    def after_backward(self, step: int) -> None:
        """Another call follows in this slot."""
        if step < script_misuse.EARLY and SteeredModel.outputs.synced:
            self._sums = _sums()


def _sums() -> list[str]:
    """By value, since a change through `.data` bumps no version; as text, so that NaN is equal to itself."""
    gradients = (one.grad for model in SteeredModel.made for one in model.parameters())
    return [repr(one.abs().sum().item()) for one in gradients if one is not None and not one.is_sparse]
