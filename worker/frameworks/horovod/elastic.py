"""`hvd.elastic`. The number of processes never changes and no step is lost: nothing is saved, restored or reset."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NoReturn

from torch.utils.data import DistributedSampler

from reknit.core.errors import UsageError
from reknit.worker.script import value_snapshot

from .collectives import broadcast_object
from .optimizer import Led

__all__ = ["ElasticSampler", "ObjectState", "TorchState", "run"]


class TorchState:
    """Has what it is given as attributes; they go along to other workers as the script's own variables do."""

    __module__ = "horovod.torch.elastic"  # by which `script_variables` knows it

    def __init__(self, model: Any = None, optimizer: Any = None, **attributes: Any) -> None:
        vars(self).update(attributes, model=model, optimizer=optimizer)

    def sync(self) -> None:
        """Take rank 0's plain values, the epoch of its checkpoint say; from the first step on all have the same."""
        if Led.driver.steering is None:
            plain = {name: one for name, one in vars(self).items() if value_snapshot.mark(one) is not None}
            for name, value in broadcast_object(plain).items():
                if value_snapshot.mark(value) != value_snapshot.mark(getattr(self, name, None)):
                    setattr(self, name, value)

    def restore(self) -> NoReturn:
        """Raises UsageError: always."""
        raise UsageError(
            "state.restore() can't be served: state.commit() keeps nothing here, since no death loses a step",
            hint="to go back, keep copy.deepcopy(model.state_dict()) in all processes, and load that",
        )

    def _nothing(self, *_: Any) -> None:
        """See the module."""

    commit = save = check_host_updates = register_reset_callbacks = on_reset = reset = _nothing


class ObjectState(TorchState):
    """The same; `bcast_object` and `get_rank` are not needed."""

    __module__ = TorchState.__module__

    def __init__(self, bcast_object: Any = None, get_rank: Any = None, **attributes: Any) -> None:  # noqa: ARG002
        super().__init__(**attributes)


class ElasticSampler(DistributedSampler[Any]):
    """Each sample once an epoch. Shuffled as torch does it, which is another order than Horovod's."""

    def __init__(self, dataset: Any, shuffle: bool = True, seed: int = 0) -> None:
        super().__init__(dataset, shuffle=shuffle, seed=seed)

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """The ring's ledger does that."""

    def state_dict(self) -> dict[str, int]:
        """For a checkpoint of the script's own, between two epochs."""
        return {"epoch": self.epoch, "processed_num": 0}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Raises UsageError: Horovod has saved it in the middle of an epoch."""
        if state_dict.get("processed_num"):
            raise UsageError(
                "the ElasticSampler's state is from the middle of an epoch, where a script can't begin",
                hint="go on from a checkpoint of an epoch's end; later ones reknit goes on from by itself",
            )
        self.set_epoch(state_dict["epoch"])


def run(func: Callable[..., Any]) -> Callable[..., Any]:
    """A decorator; the function is called once, whoever dies."""

    @functools.wraps(func)
    def synced(state: TorchState, *args: Any, **options: Any) -> Any:
        state.sync()
        return func(state, *args, **options)

    return synced
