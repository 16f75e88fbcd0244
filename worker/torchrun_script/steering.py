"""The script's loop goes through the ring's steps: round by round, once for each slot of this worker.

One slot is what one of the script's V processes does in a step. The worker goes through the step's rounds for its first
slot, up to the last `loss.backward()`. If it has another slot, the loop goes on with the same rounds and that slot's
batches; if not, backward returns when the ring has the mean gradient in `.grad`, and what comes behind it is done once.
"""

from __future__ import annotations

import dataclasses
from types import FrameType
from typing import Any

import torch

from .batches.batch_feed import Feed
from .batches.fetched_ahead import FetchedAhead
from .distributed_model import SteeredModel
from .late_objects.late_objects import LateObjects
from .learning import Learned
from .loops.loop_steering import DRAW, Around, Loop, Loops, Position, swap
from .rank_zero import rank_zero_work
from .rank_zero.zero_variables import ZeroVariables
from .ranks import Ranks
from .refusals import loop_errors
from .ring_interface import Run
from .ring_steps import RingSteps
from .script_made_batches import DrawPlace
from .script_state import iterator_state, script_variables
from .script_state.carried_values import CarriedValues
from .script_state.fast_forward import FastForward
from .script_state.leftover_gradients import LeftOver
from .script_state.script_place import ScriptPlace, Travelling, as_now, seek
from .script_state.state_objects import LooseTensors, name_all


class Steering:
    """See the module.

    Args:
        loops: the script's.
        run: the run.
        learned: what a step is; the script is at the end of its first one, which has not happened.
        made: optimizers and the like.
        ranks: who this worker is.

    Attributes:
        rounds: what a step is.
        steps: the ring's.
        frame, zero: where the script goes through its batches; what rank 0 alone knows.
        objects: what is tracked, by name.
        left_over: gradients of before.
        unopened: a step has begun, and no batch of it was asked for yet.
        draws_at: where the script makes its batches itself; empty: a loader gives them.
    """

    def __init__(self, loops: Loops, run: Run, learned: Learned, made: list[Any], ranks: Ranks) -> None:
        self._loops, self._run, self._ranks = loops, run, ranks
        ranks.stands_up = self._stand_up
        self.rounds, self._given = learned.rounds, learned.given
        spare = next(iter(learned.given.values()))[1]
        self.frame, self._loop = learned.at.frame, learned.at.loop
        self._ahead = FetchedAhead(spare) if self.rounds.ahead else None
        if self._ahead is not None and self._loop is not None:
            self._ahead.listen(self._loop)
        self._first = script_variables.marks(self.frame)
        self.zero, self._late = ZeroVariables(self._first, self.frame), False
        self._carried = CarriedValues(
            learned.at, learned.source, size=run.size, draws=isinstance(learned.feed, DrawPlace)
        )
        self._reads = iterator_state.reads_batch(self._loop, learned.source.chain, learned.given.values())
        self._own = Travelling(self.place, learned.feed if isinstance(learned.feed, DrawPlace) else None)
        self._kept: script_variables.Kept | None = None
        self._pulled: Any = None
        self.unopened = False
        self._inner_id = learned.inner
        self._inner: tuple[Loop, FrameType, script_variables.Kept] | None = None  # it, and what there was when it began
        self._since, self._rewinds = 0, False  # see `ScriptPlace`, `IteratorState.rewind`
        self._over = False
        self._feed, self._dataset = learned.feed, learned.feed.loader.dataset
        self.draws_at = learned.feed.place if isinstance(learned.feed, DrawPlace) else ""
        self._outer: tuple[Position, ...] = ()
        self._ended = False
        self._seeking: dict[str, Position] = {}
        objects = name_all(SteeredModel.made, made, script_variables.modules(self.frame))
        self.left_over = LeftOver(objects)
        self.objects = dict(objects)
        of_zero = {name.rpartition(".")[2] for one in ranks.objects for name in one.names}
        dataset = None if self.draws_at else self._dataset
        self._made_late = LateObjects(self.frame, self.objects, dataset, self._carried.steers, of_zero)
        self._loose = LooseTensors(self.frame, self._carried, self._made_late.covers)
        objects |= {"loose_tensors": self._loose, "left_over": self.left_over}
        steps = run.begin(objects, learned.feed.loader, learned.rounds.rounds, self._own)
        self.steps = RingSteps(run, steps, learned.rounds, spare, asks=learned.asks)
        self._forward = FastForward(run.tracked)
        ranks.between_steps = lambda: self.steps.complete and self._kept is None and not self.comes

    @property
    def comes(self) -> bool:
        """The others are elsewhere, and the script is sent there."""
        return self._own.coming is not None

    # ------------------------------------------------------------------------------------------------- the first step

    def first_step(self, at: Around) -> None:
        """Begin, here or where the others are.

        Raises:
            Continue: always.
        """
        self.steps.next_step()
        self._carried.first_step(self.steps.number)
        coming = self._own.coming
        self._made_late.expect(coming.late if coming else b"", at.frame)
        # an iterator of the script's has begun already: it must begin anew, with the others' values
        anew = at.loop is not None and at.loop.own is not None and self.steps.number > 0
        away, self._seeking = seek(self._loops.around(at.frame), coming, self.rounds.loop, anew=anew)
        if away is not None:
            if coming is not None and coming.behind_epoch:  # what stands at the top of the next one is yet to be done
                self._take_values(coming, at.frame)
                self._own.coming = dataclasses.replace(coming, variables={}, zero={}, late=b"")
            else:
                self._forward.keep_state()
            self._loops.go_on(away, as_now(away.frame))
        drawn = at.loop.count if self.rounds.drawn and at.loop is not None else 0
        if drawn > max(self._run.rounds_before(self.steps.number), len(self._given)):
            raise loop_errors.skipped_batches(self.rounds.loop, drawn - len(self._given))
        if coming is not None and self._take_over(at, coming, drawn) and at.loop is not None:
            if not self.rounds.drawn:
                at.loop.seek = next((to for to in coming.loops if to.loop == self.rounds.loop), None)
            self._loops.go_on(at, as_now(at.frame))
        self.unopened = not self.rounds.drawn  # an evaluation may come before the script asks for its batches
        if self.rounds.drawn:
            self._open()
        self._kept = script_variables.keep(at.frame)
        self._repeat(at)

    def _take_values(self, coming: ScriptPlace, frame: FrameType) -> ScriptPlace:
        if self._ranks.first:
            coming = dataclasses.replace(coming, variables=coming.variables | coming.zero, zero={})
        script_variables.take_over(frame, coming.variables)
        if why := self._made_late.arrive(coming.late, frame):
            self._run.refuse(why)
        self.zero.hear(coming.zero, None, frame)
        return coming

    def _take_over(self, at: Around, coming: ScriptPlace, drawn: int) -> bool:
        """The script is where the others are, but for its loop over batches; False: that is there, too."""
        self._own.coming = None
        self._forward.restore_state()
        coming = self._take_values(coming, at.frame)
        if coming.behind_epoch:
            self._run.draw_again()
        run, step = self._run, self.steps.number
        epochs, into = divmod(step, run.steps_an_epoch)
        self._since = coming.since if coming.since >= 0 else step - into
        last = step - into + run.steps_an_epoch - 1
        an_epoch = run.rounds_before(last) + (run.rounds_in(last) if epochs else self.rounds.rounds)
        rounds = None
        if self.rounds.drawn and at.loop is not None:
            rounds = range(drawn, (step - self._since) // run.steps_an_epoch * an_epoch + run.rounds_before(step))
            if drawn and not rounds.stop:
                return False
            at.loop.skip = len(rounds)
        self._given.clear()
        self._forward.plan(at, rounds, coming, an_epoch=an_epoch, epochs=epochs)
        self.unopened = True
        return True

    # ------------------------------------------------------------------------------------------------------- batches

    def starts(self, loop: Loop, frame: FrameType) -> None:
        """A `for` loop begins."""
        if loop.id == self._inner_id:
            loop.past = []
            self._inner = loop, frame, script_variables.keep(frame)
        loop.seek = self._seeking.pop(loop.id, None)
        loop.watched = loop.id == self.rounds.loop
        if loop.watched and self._ahead is not None:
            self._ahead.listen(loop)

    def begins(self, loop: str, frame: FrameType) -> None:
        """A round of a loop begins."""
        if loop == self.rounds.loop and (self.steps.complete or self._kept is None):
            self.frame = frame
            self._forward.round_begins(frame, self._loop)
            self._kept = script_variables.keep(frame)

    def trains_with(self, place: DrawPlace, around: list[Around]) -> bool:
        """True if the batch that the script makes there is the training's."""
        return self._dataset is place and self._training(around) is not None

    def pull(self, feed: Feed | DrawPlace, around: list[Around]) -> Any:
        """The script asks a loader for its next batch."""
        at = self._training(around) if feed.loader.dataset is self._dataset else None
        if at is None:  # also where one function both trains and measures, with another dataset
            return feed.plain()
        if self._ahead is None or at.loop is None:
            return self._next_batch(feed, at, around)
        return self._ahead.give(at.loop, lambda: self._next_batch(feed, at, around))

    def _next_batch(self, feed: Feed | DrawPlace, at: Around, around: list[Around]) -> Any:
        endless = feed.endless
        if feed is not self._feed:  # who has begun anew before the end was told need not be told
            endless, self._feed = True, feed
            self._run.follow(feed.loader)
        if not self.steps.queue:
            if self._own.coming is not None:
                self._come_to(at, self._own.coming)
            if not self.unopened:
                self._begin_step(at, endless=endless)
            elif self._forward.passes(anew=endless, ends=not feed.endless):
                return self.steps.spare
            else:
                self.unopened = False
                self._open()
            iterator_state.begin_step(at, around)
        elif self._rewinds and at.loop is not None and at.loop.own is not None:
            at.loop.own.rewind()
        self._pulled, self._rewinds = self.steps.queue.popleft(), False
        return self._pulled

    def _training(self, around: list[Around]) -> Around | None:
        """The loop over the training batches, if it is that which asks."""
        at = next((one for one in around if one.place.id == self.rounds.loop), None)
        return None if at is None or (self.rounds.drawn and not at.pulling) else at

    def _come_to(self, at: Around, coming: ScriptPlace) -> None:
        """The script has found its way to the others."""
        self.frame, self._loop = at.frame, at.loop
        self._loose.follow(at.frame)
        self._given.clear()
        self._take_over(at, coming, 0)
        if not self.rounds.drawn:  # its variables are those of a round that begins
            if at.loop is not None:
                at.loop.again.append(at.loop.item)
            self._loops.go_on(at, as_now(at.frame))

    def _begin_step(self, at: Around, *, endless: bool) -> None:
        if not self.steps.complete:
            raise loop_errors.batch_without_backward(self.rounds.loop)
        if self.steps.ends_epoch and not self._over:
            self._over = True
            self._forward.note_generators(at, new_epoch=False)
            if not endless:
                raise StopIteration
        if not self._over and at.loop is not self._loop and not isinstance(self._dataset, DrawPlace):
            raise loop_errors.epoch_begun_anew(self.rounds.loop)
        if self._carried.watched:
            self._carried.step_begins(at.frame, self.steps.number + 1, begins_epoch=self._over)
        self.zero.look(self._ranks, begins_epoch=self._over)
        if self._over and self._inner is not None:  # what the script does between two epochs it has done once
            loop, frame, _ = self._inner
            self._inner = loop, frame, script_variables.keep(frame)
        if self._over:
            self._forward.note_generators(at, new_epoch=True)
        self._over, self._since = False, self._since if at.loop is self._loop else self.steps.number + 1
        moved = not self.rounds.drawn or at.loop is not self._loop  # else the loops around it are where they were
        self.frame, self._loop = at.frame, at.loop
        self._loose.follow(at.frame)
        self._given.clear()
        if self.rounds.drawn:
            self._kept = None
        self.left_over.take()
        self.steps.next_step()
        self._open()
        if moved or not self._outer:
            self._outer = self._place_of_loops()

    def _open(self) -> None:
        self.left_over.take()
        self.left_over.lend(replaced=not self.steps.open())

    # --------------------------------------------------------------------------------------------------------- slots

    def backward(self, loss: torch.Tensor, frame: FrameType, options: dict[str, Any]) -> None:
        """The script calls `loss.backward()`.

        Raises:
            Continue: the worker has another slot.
            UsageError: the call is none of those that belong to the step.
        """
        if self.steps.complete:
            raise loop_errors.backward_without_batch()
        at = next((one for one in self._loops.around(frame) if one.place.id == self.rounds.loop), None)
        if at is None:
            raise loop_errors.backward_elsewhere(self.rounds.loop)
        if at.loop is not None:
            self._given.setdefault(at.loop.count, (at.loop.item, self._pulled))
            if at.loop.own is not None:
                at.loop.own.in_step = bool(self.steps.queue) and self._ahead is None
        self.left_over.look(self.steps.number)
        if self.steps.backward(loss, options):
            self._end_slot(at, frame)

    def _end_slot(self, at: Around, frame: FrameType) -> None:
        """The last gradient of a slot is there, or of a round that leaves no trace.

        Raises:
            Continue: the script has another one to go through.
        """
        if self._carried.watched:
            self._carried.slot_ends()
        if not self.steps.end_slot(self._tell):
            for zero in self.steps.told():  # process 0 may have told what only it knows
                self.zero.hear(zero, self._kept, self.frame)
            self.left_over.add()
            self._kept = None
            self._ranks.settle()
            return
        self._repeat_inner(frame)
        self._repeat(at)

    def _tell(self) -> dict[str, Any]:
        """What the others have to know of the script's variables behind this slot."""
        if not self._ranks.was_zero or not (self.zero.due or (self._ranks.changed and self._run.zero_moves())):
            return {}
        zero = self.zero.export(self._kept, self.frame)
        if not self.rounds.drawn:  # an evaluation comes before the batch: what it found is there next time
            self._late = not self._late
            self.zero.due = self._late
        return zero

    def _repeat_inner(self, frame: FrameType) -> None:
        """Begin with the loop in which the step's batches are worked on: an evaluation may stand before it.

        Raises:
            Continue: if there is one.
        """
        if self._inner is None:
            return
        loop, _, kept = self._inner
        at = next((one for one in self._loops.around(frame) if one.loop is loop), None)
        if at is not None and loop.past:
            loop.again.extend(loop.past)
            self._loops.go_on(at, lambda: script_variables.put_back(kept))

    def _repeat(self, at: Around) -> None:
        """Go through the step's rounds once more, with the batches in the queue and the variables as they were.

        Raises:
            Continue: always.
        """
        if at.loop is not None:
            if self.rounds.drawn:
                pairs = zip(self._given.values(), self.steps.queue, strict=False)
                again = [swap(item, old, new, own=at.loop.own is not None) for (item, old), new in pairs]
                if self._reads or any(item is DRAW for item in again):  # the loop's chain makes something of a batch
                    iterator_state.check_repeatable(at.loop)
                    again, self._rewinds = [DRAW] * len(self.steps.queue), self._ahead is None
                else:
                    self.steps.queue.clear()
                at.loop.again.extend(again)
            else:
                at.loop.again.extend(item for item, _ in self._given.values())
        self._loops.go_on(at, lambda: None if self._kept is None else script_variables.put_back(self._kept))

    def _stand_up(self) -> None:
        """This worker does from now on what process 0 does."""
        if not self._ranks.first:  # it is this worker's part, and nothing that whoever joins must have
            self._first.update(rank_zero_work.make_objects(self._ranks, self._run.tracked, self.frame))
        self.zero.take_over(self.frame)

    # ---------------------------------------------------------------------------------------------- for those who join

    def end(self) -> None:
        """The script has come to its end: whoever goes on from here has more epochs to do.

        Raises:
            UsageError: it was in the middle of a step.
        """
        # else it has no round for the others' place, or none behind it: there is no more
        if not self.steps.complete and not (self.comes or self._forward.holds_state or self.unopened):
            raise loop_errors.ended_in_step(self.steps.number)
        self._ended = True
        if self.steps.ends_epoch:
            self._outer = tuple(dataclasses.replace(one, done=True) for one in self._outer[:1])
            self._since = -1 if self._outer else self._since
        elif self._outer and self._outer[-1].loop == self.rounds.loop:  # a round for each step
            self._outer = (*self._outer[:-1], dataclasses.replace(self._outer[-1], done=True))

    def place(self, *, left: bool = False) -> ScriptPlace:
        """Where the script is; where it was last if it has `left` its loops."""
        loops = self._outer if self._ended or left else self._place_of_loops()
        with script_variables.as_it_was(self._kept, self.frame):
            variables, zero = script_variables.export(self.frame, self._first), self.zero.now(self.frame)
            late = self._made_late.export(self.frame)
        return ScriptPlace(loops, variables, zero, self._kept is not None, self._since, self._forward.cycles, late=late)

    def _place_of_loops(self) -> tuple[Position, ...]:
        around = self._loops.around(self.frame)
        ids = [one.place.id for one in around]
        self._loops.training = frozenset(ids)
        outer = around[ids.index(self.rounds.loop) + self.rounds.drawn :]
        return tuple(one.loop.position for one in reversed(outer) if one.loop is not None)
