"""What the main thread and the engine thread share: slots computed, results, owners, wishes; one condition guards all.

The main thread computes and applies (`begin`, `take`, `put`, …); the engine links, calls the roll and reduces. Neither
waits for the other except here, and every wait ends when the world moves or the session closes.
"""

from __future__ import annotations

import collections
import dataclasses
import time
from collections.abc import Callable, Sequence

from reknit.checkpoint.storage import is_address
from reknit.config.child_process_env import WorkerContext
from reknit.events import Range, Terms, WorkerRefused
from reknit.runtime.errors import RefusedByJob
from reknit.runtime.large_buffers import Buffer
from reknit.sampling.sample_order import SampleSchedule
from reknit.worker.collective.pieces import Shape
from reknit.worker.collective.redundant_computation import Try
from reknit.worker.collective.step_agreement import Plan, SlotNote
from reknit.worker.links.connect_neighbours import WorldMoved

from .audit_tasks import Auditing
from .buffer_pool import Pool
from .copy_requests import Copies, StateCopy
from .event_sink import Outlet
from .gradient_in_progress import Early
from .majority_vote import Wrong
from .offline_schedule import OfflineSchedule
from .save_before_leave import LastSave
from .shared_state import SharedState
from .tasks import Result
from .weights_check_state import Held


class Exchange(SharedState):
    """Shared state of one session.

    Attributes:
        shape: of the newest result; before the first, of what this worker was built with.
        own_shape: of the slots that the main thread computes.
        checkpoint, checkpoint_from: the checkpoint asked for, not before so many committed steps.
        current: this worker has the run's state in memory, as the ring knows it.
        weights: digest of the weights that `step` is computed with, and what the ring agreed on about it.
        on_stray: called once this worker's state is known not to be the run's: tells it and ends the links.
        left_out: a world was made without us; the main thread has not come back to the ring since.
        samples: sample ids of (step, slot), asked for only when a slot is to be named.
        since: first step that the script has gone through, without a gap up to now.
        away: the script has left the loop before its last step.
        ended_by: workers whose scripts have ended the run so; empty if it went to its last step, or goes on.
        whole: its weights and the results it holds reach `step - 1` without a gap (also when it was evicted meanwhile).
    """

    def __init__(self, context: WorkerContext, outlet: Outlet, course: SampleSchedule, shape: Shape) -> None:
        super().__init__(context, outlet, course)
        self.shape = self.own_shape = shape
        self.samples: Callable[[int, int], tuple[int, ...]] = lambda _step, _slot: ()
        self.current = self.whole = False
        self.chain = 0
        self.plan: Plan | None = None
        self.checkpoint = ""
        self.checkpoint_from = 0
        self.leaving = self.left = ""
        self.last_save = LastSave(
            saves=bool(context.checkpoint_dir), grace=context.grace, uploads=is_address(context.checkpoint_dir)
        )
        self.offline = OfflineSchedule(context, time.monotonic())
        self.terms: Terms | None = None  # The run configuration that this worker registered with.
        self.error: BaseException | None = None
        self.finished = False
        self.restore_wanted = False
        self.load: StateCopy | None = None
        self.received: StateCopy | None = None
        self.taught = False  # it has received a state, so its fresh one is gone
        self.ready_at = 0  # step that the weights are ready for when the main thread has not begun any
        self.left_out = self.away = False
        self.since = self.learns_from = 0
        self.ended_by: frozenset[str] = frozenset()
        self.ran_out = False  # the data have come to their end, which nobody knew before
        self.copies = Copies(self.cv)
        self.pool = Pool(shape, self.cv)
        self.results: dict[int, Result] = {}
        self.notes: dict[int, SlotNote] = {}
        self.weights = Held(verify=context.verify_weights)
        self.auditing = Auditing(self)  # slots that are computed by two workers, to compare
        self.early = Early(self)
        self.on_stray: Callable[[int, Wrong], None] = lambda _step, _wrong: None
        self.computing: set[int] = set()
        self.orphans: set[int] = set()
        self._settled_checkpoints: collections.deque[str] = collections.deque(maxlen=16)

    # ------------------------------------------------------------------------------------- main thread

    def begin(self, step: int) -> None:
        """The state before `step` is in place and `step` is being run."""
        with self.cv:
            self.main_step = step
            self.computing.clear()
            if not self.learning:
                self._prune()
            # as a rule the engine waits for our slots now: woken for nothing, it would take the processor from them
            if not (self.reducing and step == self.step and self.own_slots() and not self.computed):
                self.cv.notify_all()

    def verified(self, step: int, digest: int, *, state: int = 0, sketch: int = 0) -> None:
        """The digest that was asked for by `Verify`; `state`: after the last step, that of all that is tracked."""
        with self.cv:
            if step == self.main_step and not self.learning:
                self.weights.take(step, digest, state=state, sketch=sketch)
            self.cv.notify_all()

    def looks_at(self, step: int, slot: int) -> bool:
        """True if what this slot gives is to be told, for the audit of `step`."""
        with self.cv:
            return self.auditing.looks_at(step, slot)

    def audited(self, step: int, one: Try) -> None:
        """A slot that is audited was computed here."""
        with self.cv:
            if not self.learning:
                self.auditing.note(step, one)
            self.cv.notify_all()

    def stray(self, why: str, wrong: Wrong) -> None:
        """This worker's state is not the run's: it must learn anew, and the ring be linked anew for that."""
        with self.cv:
            self.weights.stray, self.weights.why, self.weights.spoilt = wrong, why, True
            if wrong.what == "weights":
                # No vote classifies this mismatch. If it recurs after a resync, the worker must be evicted eventually.
                self.weights.strays += 1
                self.weights.otherwise += self.weights.strays > 1
            self.current = self.whole = False
            self.learning = True
            self.cv.notify_all()
        self.on_stray(self.main_step or 0, wrong)

    def put(self, step: int, slot: int, buffer: Buffer, note: SlotNote | None = None, *, wake: bool = True) -> None:
        """Hand in a computed slot and what it has to say; one that is no longer ours, or of a past step, is dropped.

        Without `wake` the engine hears of it with the digest of the weights, which `Verify` asks for after the last.
        """
        with self.cv:
            self.computing.discard(slot)
            if step == self.step and slot in self.own_slots() and not self.learning:
                self.computed[slot] = buffer
                if note is not None:
                    self.notes[slot] = note
                if wake or not self.weights.verify:
                    self.cv.notify_all()
            else:
                self.pool.give(buffer)

    def give_up(self, slot: int) -> None:
        """The script did not go on with this slot: it can be handed out again."""
        with self.cv:
            self.computing.discard(slot)

    def loaded(self, step: int) -> None:
        """A received state is in the tracked objects; the next step is `step`."""
        with self.cv:
            self.main_step = step
            if self.load is None or self.load.step != step:
                self.cv.notify_all()  # everything began anew while this copy was being loaded: another one follows
                return
            self.load = None
            self.learning = False
            self.weights.touch()
            self.computing.clear()
            for stale in [s for s in self.results if s < step]:
                self._forget(stale)
            self.cv.notify_all()

    def restored(self, step: int, chain: int, *, saved: bool = True) -> None:
        """The run's state is what this worker holds now: `step` steps done; `saved`: it is on disk."""
        with self.cv:
            self.restore_wanted = self.learning = False
            self.load = self.received = None
            self.weights.touch()
            self.ready_at = step
            if saved:
                self.last_save.saved = step
                self.offline.restart(time.monotonic(), step)
            self.step, self.chain, self.current, self.whole = step, chain, True, True
            self.cv.notify_all()

    # ------------------------------------------------------------------------------------- checkpoints

    def ask_checkpoint(self, checkpoint: str, at_step: int) -> None:
        """A checkpoint is asked for (bus thread), unless the ring has agreed on it before we heard of it."""
        with self.cv:
            if checkpoint not in self._settled_checkpoints:
                self.checkpoint, self.checkpoint_from = checkpoint, at_step

    def checkpoint_settled(self, checkpoint: str) -> None:
        """The ring has agreed on this checkpoint, or it is over: nobody need ask for it any more."""
        with self.cv:
            self._settled_checkpoints.append(checkpoint)
            if self.checkpoint == checkpoint:
                self.checkpoint = ""

    # ----------------------------------------------------------------------------------- engine thread

    def own_buffers(self) -> Sequence[Buffer]:
        """Wait until all own slots of `step` are computed; their buffers in slot order."""
        with self.cv:
            while True:
                if self.moved():
                    raise WorldMoved("a newer world arrived while slots were being computed")
                slots = self.own_slots()
                if (not slots or (self.main_step == self.step and not self.learning)) and all(
                    s in self.computed for s in slots
                ):
                    return [self.computed[s] for s in slots]
                self.cv.wait()

    def own_weights(self) -> int:
        """Wait for the digest of the weights that `step` was computed with; 0 if weights are not compared."""
        with self.cv:
            while self.weights.verify:
                if self.moved():
                    raise WorldMoved("a newer world arrived before the weights were looked at")
                if self.main_step == self.step == self.weights.step and not self.learning:
                    return self.weights.digest
                self.cv.wait()
            return 0

    def own_tries(self) -> tuple[Try, ...]:
        """Wait until all is computed that the audit of `step` needs from here; what came of it."""
        with self.cv:
            while self.auditing.wanted() >= 0:
                if self.moved():
                    raise WorldMoved("a newer world arrived before a slot was audited")
                self.cv.wait()
            return self.auditing.told()

    def contest(self, slot: int) -> None:
        """Workers differ on a slot of `step`: all that compute do it again before the step is reduced once more."""
        with self.cv:
            self.auditing.tries()
            self.auditing.contested = slot
            self.cv.notify_all()

    def heard(self) -> None:
        """Discard the weight digest that the recovery handshake has used, so that a new one is taken."""
        with self.cv:
            self.weights.touch()
            self.cv.notify_all()

    def ask(self, *, wanted: bool) -> None:
        """The ring wants (or wants no longer) a digest of the weights before the next slot is computed."""
        with self.cv:
            self.weights.asked = wanted
            self.cv.notify_all()

    def complete(self, result: Result) -> None:
        """A step's result is here: keep it for the main thread and for those that may lack it; go to the next step."""
        with self.cv:
            self.results[result.of.step] = result
            self.shape = result.shape
            self.weights.compare(result.of.step, result.of.settled.weights)
            self.step = result.of.step + 1
            self.chain = result.of.chain
            self.owners = result.of.settled.owners
            self.auditing.follow(result.of)
            self.orphans.clear()
            self._drop_computed()
            self._prune()
            self.cv.notify_all()

    def end_before(self, step: int, by: frozenset[str]) -> None:
        """Scripts have left the loop: the run is over with the state before this step."""
        with self.cv:
            self.total, self.ended_by = step, by
            self._drop_computed()
            self.weights.touch()  # after the last step all of the state is looked at
            self.cv.notify_all()

    def run_out(self, step: int) -> None:
        """The data of the run have come to their end: it is over, as planned, with the state before this step."""
        with self.cv:
            self.total, self.ran_out = min(self.total, step), True
            self.cv.notify_all()

    def start_learning(self, step: int, owners: tuple[Range, ...], chain: int) -> None:
        """This worker has no usable state: results from `step` on are queued until a copy arrives."""
        with self.cv:
            self.current = self.whole = False
            self.learning = True
            self.weights.replace()
            self.auditing.forget()
            self.learns_from = step
            self.load = self.received = None
            self.forget_all()
            self.adopt(step, owners)
            self.chain = chain
            self.enter("learn")

    def take_in(self, copy: StateCopy) -> bool:
        """A copy of the state has arrived: the main thread loads it, the results queued since then follow.

        False if it is not wanted (any more), or older than the first result that was queued.
        """
        with self.cv:
            if not self.learning or copy.step < self.learns_from:
                return False
            self.load = copy
            self.received = dataclasses.replace(copy, layout=b"", memory=memoryview(b""), ledger=b"")  # not its bytes
            self.current = self.whole = self.taught = True
            self.weights.spoilt = False
            self.cv.notify_all()
            return True

    def reach_loaded(self) -> None:
        """A received state may be ahead of the results that came round the ring: then it says where we are."""
        with self.cv:
            copy = self.received
            if copy is not None and self.current and copy.step > self.step:
                self._drop_computed()
                self.step, self.chain, self.owners = copy.step, copy.chain, ()
            self.received = None

    def adopt(self, step: int, owners: tuple[Range, ...]) -> None:
        """Take over a roll call's decision: the step in flight and its owners; what we computed of ours is kept."""
        with self.cv:
            before = set(self.own_slots()) if step == self.step else None
            if step != self.step:
                self._drop_computed()
                self.computing.clear()
            self.step, self.owners = step, owners
            mine = set(self.own_slots())
            self.orphans = mine - before if before else set()
            for slot in [s for s in self.computed if s not in mine]:
                self.pool.give(self.computed.pop(slot))
                self.notes.pop(slot, None)
            self.cv.notify_all()

    def forget_all(self) -> None:
        """Drop computed slots and results: what they belonged to is over for this worker."""
        with self.cv:
            self.computed.clear()
            self.notes.clear()
            self.results.clear()
            self.computing.clear()
            self.cv.notify_all()

    def fail(self, error: BaseException) -> None:
        """End the main thread's next `take` with this error."""
        with self.cv:
            self.error = error
            self.cv.notify_all()

    def refuse(self, why: str) -> None:
        """This worker cannot take part (any thread): the job is told, and the main thread ends with the reason."""
        self.tell_refused(why)
        self.fail(RefusedByJob(why))

    def tell_refused(self, why: str) -> None:
        """Tell the job that this worker cannot take part."""
        self.outlet.post(WorkerRefused(worker=self.worker, incarnation=self.incarnation, reason=why))

    def _drop_computed(self) -> None:
        self.pool.give(*self.computed.values())
        self.computed.clear()
        self.notes.clear()

    def _prune(self) -> None:
        # the newest result stays: at the next break somebody may lack exactly that one
        done = self.main_step if self.main_step is not None else 0
        for step in [s for s in self.results if s < done and s < self.step - 1]:
            self._forget(step)

    def _forget(self, step: int) -> None:
        self.pool.drop(self.results.pop(step))
