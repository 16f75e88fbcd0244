"""The ring's side of a steered script: what `reknit.join()` and `ring.steps` are to one that is written for it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator, Iterator
from typing import Any, NoReturn

from torch.utils.data import DataLoader

from reknit.core.errors import RefusedByJob, StateError
from reknit.core.events import Range
from reknit.core.samples import unknown_number_of_epochs
from reknit.worker.data.batches import Batches
from reknit.worker.data.loader.loader_batches import LoaderBatches
from reknit.worker.process import script_misuse
from reknit.worker.session.ring_api import Ring, join
from reknit.worker.state.available_memory import free_memory
from reknit.worker.state.tracked import Tracked
from reknit.worker.training_loop.step_api import Step

from .batches.iterations_per_step import cut
from .batches.later_loaders import FirstLoader
from .batches.script_loader_adapter import SamplerEpoch, Slot, of_steps
from .distributed_model import SteeredModel
from .script_state.last_state import LastState
from .script_state.script_place import ScriptPlace, Travelling


@functools.lru_cache(maxsize=2)
def choose_zero(members: tuple[str, ...], owners: tuple[Range, ...]) -> str:
    """The first worker of a node, else any, among the members that had slots in the last step (all if none had).

    Workers hear of a new member at different places of the script, but they agree on a step's owners.
    """
    busy = {one.worker for one in owners if one.first < one.end}
    among = [one for one in members if one in busy] or members
    return min((one for one in among if one.endswith("-0")), default=min(among, default=""))


class RingRun:
    """See the module.

    Attributes:
        session: of this worker.
        size: how many processes the script believes in, V.
        ended: the script has left.
    """

    def __init__(self, size: int) -> None:
        self.ended = False
        self.size = size
        self._ring: Ring = join()
        self.session = self._ring._session  # noqa: SLF001 - ours
        self._batches: Batches | None = None
        self._steps: Iterator[Step] | None = None
        self._rounds = self._batch = 1
        self._place: Callable[[Any], Any] = lambda batch: batch
        self._own: Travelling | None = None
        self._last: dict[int, tuple[LastState, ScriptPlace]] = {}  # at most one, by the steps before it

    @property
    def tracked(self) -> Tracked:
        """What is tracked."""
        return self.session.tracked

    @property
    def seed(self) -> int:
        """See `ring_interface.Run`."""
        assert self._batches is not None
        return self._batches.seeded

    def begin(self, objects: dict[str, Any], loader: Any, rounds: int, own: Travelling) -> Iterator[Step]:
        """See `ring_interface.Run`.

        Raises:
            UsageError: the loader's batches are not those of one of V processes.
        """
        slots = of_steps(loader, size=self.size, rounds=rounds)
        self._sampler = SamplerEpoch(slots)
        self._first = FirstLoader(loader) if isinstance(loader, DataLoader) else None
        self._ring.track(**objects, sampler=self._sampler)
        self.tracked.broadcast = {
            n for n, x in objects.items() if isinstance(x, SteeredModel) and x.has_buffers_of_zero
        }
        self._rounds, self._batch = rounds, slots.batch
        self._place, self._own = slots.place, own
        self._batches = slots.batches(size=self.size, epochs=unknown_number_of_epochs.EPOCHS)
        self._steps = self.session.run(self._batches, own)
        return self._steps

    def follow(self, loader: Any) -> None:
        """See `ring_interface.Run`."""
        if self._first is not None and (sampler := self._first.check(loader)) is not None:
            self._sampler.follow(sampler)

    def refuse(self, why: str) -> NoReturn:
        """See `ring_interface.Run`."""
        assert self.session.running is not None
        self.session.running.shared.refuse(why)
        raise RefusedByJob(why)

    def keep_last(self, place: Callable[[], ScriptPlace]) -> None:
        """See `ring_interface.Run`."""
        run = self.session.running
        if run is None or run.over or run.slots.slot >= 0 or run.replica.position in self._last:
            return
        self._last.clear()
        free = free_memory() // max(1, self.session.context.nproc_per_node)
        try:
            with contextlib.suppress(StateError):  # that there are no checkpoints was said when the run began
                self._last[run.replica.position] = LastState(self.tracked, free), place()
        except MemoryError:
            script_misuse.tell(
                "last_state",
                "no memory for a copy of the state after training: what the script changes in it before "
                "destroy_process_group() must be the same in all processes, and is in the last checkpoint",
            )

    def rounds_before(self, step: int) -> int:
        """See `ring_interface.Run`."""
        assert self._batches is not None
        return step % self._batches.course.steps_an_epoch * self._rounds

    @property
    def steps_an_epoch(self) -> int:
        """See `ring_interface.Run`."""
        assert self._batches is not None
        return self._batches.course.steps_an_epoch

    def rounds_in(self, step: int) -> int:
        """See `ring_interface.Run`."""
        assert self._batches is not None
        if self._rounds == 1:
            return 1
        return len(cut(len(self._batches.samples(step, 0)), self._batch, self._rounds))

    def rounds_of(self, slot: Any) -> list[Any]:
        """See `ring_interface.Run`."""
        return [self._place(batch) for batch in (slot.batches if isinstance(slot, Slot) else [slot])]

    def zero(self) -> str:
        """Id of the worker that is rank 0 now; empty before the first step."""
        running = self.session.running
        owners = () if running is None else running.replica.owners or running.shared.owners
        return choose_zero(self.session.members, owners)

    def draw_again(self) -> None:
        """See `ring_interface.Run`."""
        if isinstance(self._batches, LoaderBatches) and self._batches.order and self.session.running is not None:
            self._batches.order.forget()
            self.session.running.begin_data()

    def zero_moves(self) -> bool:
        """See `ring_interface.Run`."""
        running = self.session.running
        return running is not None and self.zero() != choose_zero(self.session.members, running.shared.owners)

    def end(self, error: BaseException | None) -> None:
        """The script has ended its part in the run."""
        self.ended = True
        if isinstance(self._steps, Generator):
            self._steps.close()
        with contextlib.ExitStack() as stack:
            run = self.session.running
            if run is not None and self._own is not None and run.replica.position in self._last:
                state, self._own.last = self._last.pop(run.replica.position)
                stack.enter_context(state.in_place())
            self._ring.__exit__(
                None if error is None else type(error), error, None if error is None else error.__traceback__
            )
