"""What a steered script calls of torch comes here: first to learn what a step is, then to steer.

    driver.join(run)                 init_process_group
    driver.pull(feed)                the next batch of a DataLoader
    driver.draw(place, …)            a batch that the script makes itself
    driver.backward(loss, options)   loss.backward()
    driver.uses_gradient()           optimizer.step(), clip_grad_norm_, GradScaler

Only the script's main thread is steered, and nothing that reknit itself calls of torch.
"""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch
from torch.utils.data import IterableDataset

from reknit.core.errors import UsageError
from reknit.worker.data.batches import seed_all
from reknit.worker.script import training_dependency

from .batches.batch_feed import Feed
from .batches.recreate_batch_sources import Sources
from .collectives.functions_run_per_process import CollectiveScope
from .collectives.process_group import Given
from .distributed_model import SteeredModel
from .learning import Learning
from .loops.loop_steering import Around, Loop, Loops
from .ranks import Ranks
from .refusals import check_optimizer
from .refusals.loop_errors import USE_THE_RING
from .ring_interface import Run
from .script_made_batches import Draw, DrawPlace, Round
from .script_state.rank_zero_objects import RankZeroObject
from .script_state.state_objects import Made
from .steering import Steering

Backward = Callable[..., None]


class _Ours:
    """What is called of torch in here is not the script's."""

    inside = False

    def __enter__(self) -> None:
        self.inside = True

    def __exit__(self, *_: object) -> None:
        self.inside = False


class Driver:
    """See the module.

    Args:
        backward: torch's own.
        said: told when steering begins.
        scope: of the script's collectives.
        ranks: who this worker is.

    Attributes:
        loops: the script's.
        made: its optimizers and the like.
        steering: from the first step on.
    """

    def __init__(
        self, backward: Backward, said: Callable[[Steering], None], scope: CollectiveScope, ranks: Ranks
    ) -> None:
        self.scope, self._ranks = scope, ranks
        self.loops = Loops(self._begins, self._starts)
        self.made = Made()
        self.steering: Steering | None = None
        self._run: Run | None = None
        self._learning = Learning(self.loops)
        self._backward = backward
        self._said = said
        self._thread = threading.get_ident()
        self._ours, self._draws = _Ours(), False
        self._sources = Sources(scope.shards)
        self._harmless: set[str] = set()  # see `shard`
        self._places: dict[str, DrawPlace] = {}
        self._checked: set[torch.optim.Optimizer] = set()

    def join(self, run: Run) -> None:
        """The script has joined its processes."""
        self._run = run

    def leave(self, *, well: bool) -> None:
        """The script has left its processes; what it still does is its own business."""
        self._run = None
        if well:
            (self.steering or self._learning).end()

    def exchange(self, given: Given) -> dict[int, Given] | None:
        """Return what all processes bring to a collective in a training step; None: that is not known any more."""
        assert self._run is not None
        if self.steering is None:
            return self._learning.exchange(given, self._run.size)
        return self.steering.steps.exchange(given)

    def comes(self) -> bool:
        """True while the script is on its way to where the others are."""
        return self.steering is not None and self.steering.comes

    def waits_to_begin(self) -> bool:
        """True if it has come to a step, and has asked for no batch of it."""
        return self.steering is not None and self.steering.unopened

    def computes(self) -> bool:
        """True in a round that begins to train, before it is known that it does."""
        return self.steering is None and self._learning.computes(sys._getframe(1))  # noqa: SLF001

    def in_step(self) -> bool:
        """True in a round of the loop over the training batches."""
        if self.steering is None:
            return self._learning.trained
        return any(one.place.id == self.steering.rounds.loop for one in self.loops.around(sys._getframe(1)))  # noqa: SLF001

    def behind_gradient(self) -> bool:
        """True in such a round, once the step's gradient is there."""
        return self.steering is not None and self.steering.steps.complete and self.in_step()

    def ends_step(self, rounds: int) -> bool:
        """For frameworks that accumulate gradients: is the round that has begun the last one of a step?

        Args:
            rounds: that a step has, as the framework was told.
        """
        return self._learning.ends_step(rounds) if self.steering is None else self.steering.steps.ends_step(rounds)

    def means(self, loss: torch.Tensor) -> torch.Tensor | None:
        """Return the mean of a step's loss over all processes, if that is what this one has of it."""
        found = self.steering.steps.means((loss,)) if self.steering is not None else None
        return None if found is None else found[0]

    @property
    def steers(self) -> bool:
        """What is called of torch now is called by the script, in its main thread and among its processes."""
        return self._run is not None and not self._ours.inside and threading.get_ident() == self._thread

    def zero_makes(self, *names: str) -> Callable[[Callable[[], None]], None]:
        """The script has come to what process 0 makes, and is not that one: a decorator for what would make it."""

        def note(make: Callable[[], None]) -> None:
            if self.steering is None and not self.loops.around(sys._getframe(1)):  # noqa: SLF001 - before it trains
                self._ranks.objects.append(RankZeroObject(make, names))

        return note

    def _begins(self, loop: str, frame: FrameType) -> None:
        if self.steering is not None:
            self.steering.begins(loop, frame)
        elif self.steers:
            self._learning.begins(loop, frame)

    def _starts(self, loop: Loop) -> None:
        if self.steering is not None:
            self.steering.starts(loop, sys._getframe(2))  # noqa: SLF001 - the function that it is in

    def left(self, loop: str) -> None:
        """A loop is over that stands in no other one of its function; see `last_state`."""
        if loop not in self.loops.training or self.steering is None or self._run is None or not self.steers:
            return
        exits = isinstance(sys.exception(), SystemExit | KeyboardInterrupt)  # who is preempted has no time for a copy
        if not exits and not self.loops.around(sys._getframe(1).f_back):  # noqa: SLF001 - the script's
            with self._ours:
                self._run.keep_last(functools.partial(self.steering.place, left=True))

    def pull(self, feed: Feed) -> Any:
        """A loader is asked for its next batch.

        Raises:
            UsageError: by the script's own way to make a batch, which gives the same to each process.
        """
        if self._draws and not isinstance(feed.loader.dataset, IterableDataset):
            raise UsageError(
                "the script fetches its batches ahead of the round that works on them, from a loader",
                hint=f"fetch each in the round that it is for; else {USE_THE_RING}",
            )
        if not self.steers:
            return feed.plain()
        self.loops.check()
        around = self.loops.around(sys._getframe(2))  # noqa: SLF001 - whoever has called `next`
        with self._ours:
            return (self.steering or self._learning).pull(feed, around)

    def source(self, make: Callable[[], Any]) -> Any:
        """The script makes something that may give batches."""
        return self._sources.note(make)

    def shard(self, value: Any, place: str, ranks: tuple[str, ...], variable: str = "") -> Any:
        """The script has computed something by a rank: see `find_rank_shards`.

        Raises:
            UsageError: in a round, which trains with it.
        """
        if torch.compiler.is_compiling() or self.scope.turn is not None or self._ours.inside:
            return value
        frame, steering = sys._getframe(1), self.steering  # noqa: SLF001 - the script's
        if self.scope.shards.note(value, place, ranks, variable, frame) and self.steers and steering is not None:
            in_round = not steering.steps.complete and not steering.unopened and not steering.comes
            if in_round and self.scope.process() is None and self.scope.size > 1 and place not in self._harmless:
                if training_dependency.depends_on(frame):
                    raise UsageError(
                        f"{place} cuts by the rank in a training step, where a worker has the batches of several",
                        hint=f"leave the sharing to the DistributedSampler; else {USE_THE_RING}",
                    )
                self._harmless.add(place)
        return value

    def draw(self, place: str, source: Any, draw: Draw) -> Any:
        """The script makes a batch itself; see `find_batch_creation` for this and the two that follow."""
        if not self.steers or (self.steering is not None and self.steering.draws_at != place):
            return draw(source)
        here, around = self._place(place, source, draw), self.loops.around(sys._getframe(1))  # noqa: SLF001
        if self.steering is None:
            here.value = draw(source)
            return self._pull(here, around).batch
        return self._pull(here, around).batch if self.steering.trains_with(here, around) else draw(source)

    def current(self, place: str, source: Any, draw: Draw, now: Any) -> Any:
        """The script uses a batch that it has made in the round before."""
        if not self.steers or (self.steering is not None and self.steering.draws_at != place):
            return now
        here, around = self._place(place, source, draw), self.loops.around(sys._getframe(1))  # noqa: SLF001
        here.value = now
        own = self.steering is None or self.steering.trains_with(here, around)
        return self._pull(here, around).batch if own else now

    def ahead(self, place: str, source: Any, draw: Draw, now: Any) -> Any:
        """The script makes the batch for the next round: that is done when it is used, unless this one is the first."""
        if self.steers and self.steering is not None and self.steering.draws_at == place:
            around = self.loops.around(sys._getframe(1))  # noqa: SLF001
            if self.steering.trains_with(self._place(place, source, draw), around):
                return now
        return draw(source)

    def _place(self, place: str, source: Any, draw: Draw) -> DrawPlace:
        if place not in self._places:
            assert self._run is not None
            self._places[place] = DrawPlace(
                place, self._sources, number=int(self.scope.rank()), size=self.scope.size, stands_for=self._standing_for
            )
        found = self._places[place]
        found.source, found.draw = source, draw
        return found

    def _pull(self, here: DrawPlace, around: list[Around]) -> Round:
        self.loops.check()
        with self._ours:
            here.asked = True
            try:
                found: Round = (self.steering or self._learning).pull(here, around)
            finally:
                here.asked = False
            if here.expected and not self.comes() and not self.waits_to_begin():
                here.check_taken_over()
        if found.seed is not None:
            here.show()
            seed_all(found.seed)
        return found

    def _standing_for(self, rank: int, call: Callable[[], Any], *, everywhere: bool = False) -> Any:
        """A batch is made for the process of this rank."""
        self._draws = True
        try:
            return self.scope.standing_for(rank, call, everywhere=everywhere)
        finally:
            self._draws = False

    def backward(self, loss: torch.Tensor, options: dict[str, Any]) -> None:
        """`loss.backward()`."""
        if not self.steers:
            self._backward(loss, **options)
            return
        self.loops.check()
        self.scope.trains()
        frame = sys._getframe(2)  # noqa: SLF001 - the script's
        with self._ours:
            if self.steering is not None:
                self.steering.backward(loss, frame, options)
            else:
                self._learning.backward(frame)
                self._learning.loss = getattr(loss, "reknit_unscaled", (loss,))[0].detach()
                self._backward(loss, **options)

    def steps(self, optimizer: torch.optim.Optimizer, *, closure: bool) -> None:
        """An optimizer steps.

        Raises:
            UsageError: on gradients that don't come from a `loss.backward()` before it.
        """
        if self.steers and closure:
            raise UsageError(
                f"{type(optimizer).__name__}.step() is given a function that computes the gradient",
                hint=f"call loss.backward() before optimizer.step(); where the optimizer needs that, {USE_THE_RING}",
            )
        if self.steers and self.steering is None and not self._learning.trained:
            wrapped = {id(one) for model in SteeredModel.made for one in model.parameters()}
            held = [one for group in optimizer.param_groups for one in group["params"] if one.grad is not None]
            if any(id(one) in wrapped for one in held):
                raise UsageError(
                    f"{type(optimizer).__name__} steps, and its gradients don't come from loss.backward()",
                    hint=f"reknit sums the gradients of loss.backward() over the processes: {USE_THE_RING}",
                )
        self.uses_gradient()
        if self.steers and self.steering is not None:
            self.steering.left_over.used = True
            if optimizer not in self._checked and self._run is not None:
                self._checked.add(optimizer)
                check_optimizer.check_parameters(optimizer, self._run.tracked)

    def uses_gradient(self) -> None:
        """An optimizer steps, or gradients are unscaled or clipped."""
        if not self.steers:
            return
        self.loops.check()
        with self._ours:
            if self.steering is not None:
                self.steering.steps.uses_gradient()
            elif self._learning.trained:
                assert self._run is not None
                check_optimizer.refuse_kinds(self.made.objects)
                learned = self._learning.settle()
                self._places = {name: one for name, one in self._places.items() if one is learned.feed}
                self.steering = Steering(self.loops, self._run, learned, self.made.objects, self._ranks)
                self.loops.training = frozenset(one.place.id for one in self.loops.around(learned.at.frame))
                self._said(self.steering)
                self.steering.first_step(learned.at)
