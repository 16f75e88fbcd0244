"""The parts of a run, put together; and what the job, an evaluation and the script ask of it beside the loop."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Sequence
from typing import Any

import torch

from reknit.bus.bus_thread import BusThread
from reknit.checkpoint import policy
from reknit.config.child_process_env import WorkerContext
from reknit.events import CheckpointRestored, Member, WorldChanged, heartbeats
from reknit.runtime.errors import UsageError
from reknit.sampling.sample_order import SampleSchedule
from reknit.worker.collective.transport import TransportChoice
from reknit.worker.data import script_random_generators
from reknit.worker.data.batches import Batches, Collate
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import Left
from reknit.worker.ring import events as ev
from reknit.worker.ring.driver import RingDriver
from reknit.worker.ring.event_sink import EventSink
from reknit.worker.ring.heartbeat import HeartbeatMeter
from reknit.worker.ring.ring_thread import RingThread
from reknit.worker.ring.step_timeline import Timeline
from reknit.worker.ring.verification import DataQueries
from reknit.worker.state.tracked import ROUNDS, Tracked

from . import untracked_state
from .checkpoint import initial_weights
from .current_state import Replica
from .evaluation.evaluation import Evaluations, Measure, Place
from .evaluation.hang_watchdog import end_process
from .flip_bit import Chaos
from .gradient.backward_hooks import Arrivals
from .gradient.flat_buffer import Flat, summary
from .gradient.multi_round_steps import Accumulation
from .job_event_listener import AREAS, JobEventListener
from .job_terms import Registration
from .loop_check import LoopCheck
from .micro_batch_loop import Slots
from .nan_samples import Alarm
from .order_report import Orders
from .step_api import Step
from .stream_position_state import position_bytes


def say(text: str) -> None:
    """A line in the worker's log."""
    print(f"reknit: {text}", file=sys.stderr, flush=True)  # noqa: T201


class Parts:
    """Everything that exists from the call of `ring.steps` on, but for the loop itself.

    Attributes:
        replica: the run's state as this worker has it.
        slots: has slots computed, and knows where the script is.
        current: the step that the script was given last, None before the first and after the last.
        stage: the script is `before` the loop over its micro-batches, `after` it, or at the `end`; "" before the first.
    """

    def __init__(
        self,
        context: WorkerContext,  # what the agent said; without a launcher the context of a world of one
        tracked: Tracked,
        batches: Batches,
        *,
        bus: BusThread | None,  # None in a world of one
        sink: EventSink,
        accumulation: Accumulation | None = None,  # of rounds; None: each round is a step
    ) -> None:
        self.context = context
        self.course: SampleSchedule = batches.course
        self.stage = ""
        self.current: Step | None = None
        self._tracked = tracked
        self.batches = batches  # micro-batches of the course
        self._bus = bus
        # the loop over the steps was left before its end; nothing is left to be said or agreed on
        self.broken_off = self.over = False
        self._beats = -1  # heartbeats that were due: the first is sent
        self.done = 0  # steps whose result the script has taken
        seen = untracked_state.script_variables(sys._getframe())  # noqa: SLF001
        strangers = untracked_state.check_optimizers(tracked, seen)
        self.accumulation = accumulation or Accumulation(self.course.slots)
        self.accumulation.steer([x for x in tracked.others.values() if isinstance(x, torch.optim.Optimizer)])
        if self.accumulation.terms:
            tracked.add(**{ROUNDS: self.accumulation})
            tracked.optional.add(ROUNDS)  # a checkpoint may be without it
        tracked.prime()
        tracked.begin()
        if context.init_from and (modules := untracked_state.untracked_modules(tracked, seen)):
            say(f"--init-from does not change modules that are not tracked: {', '.join(modules)}")
        if context.init_from:
            initial_weights.reject_tracked_copies(tracked)
        self._untracked = untracked_state.UntrackedVariables(seen, tracked)
        self._flat = Flat(tracked, slots=self.course.slots, cached=self.course.slots + 8)
        transport = TransportChoice(context.transport, [p for _, p in tracked.trained()])
        self.shared = RingDriver(
            context,
            sink,
            self.course,
            transport.buffer_shape(self._flat.shape),
            data=DataQueries(self.course.used, batches.samples, batches.order_of, batches.auditable, self._generators),
            loss_of=lambda result: summary(result.shape, result.buffer).loss,
        )
        batches.owned = self.shared.state.slots_of
        self._gauge = HeartbeatMeter(self.shared, self.course)
        self._alarm = Alarm(self.shared)
        self._orders = Orders(self.shared, batches)
        self._registration = Registration(self.shared, tracked, batches, bus, self.accumulation.terms)
        overlap = context.overlap and bus is not None and transport.supports_overlap
        self._arrivals = Arrivals(self._flat, self.shared, say, enabled=overlap)
        self._chaos = Chaos(context.worker, tracked, allowed=context.chaos)
        self.replica = Replica(
            self.shared,
            tracked,
            batches,
            self._flat,
            chaos=self._chaos,
            say=self._say_once,
            script=self._script_bytes,
            ledger=lambda: self.shared.ledger,
            restored=self._restored,
        )
        self.slots = Slots(
            self.shared,
            batches,
            self._flat,
            arrivals=self._arrivals,
            chaos=self._chaos,
            accumulation=self.accumulation,
            shapes=transport.buffer_shape,
        )
        self.timeline = Timeline(
            sink.step, [x for x in tracked.others.values() if isinstance(x, torch.optim.Optimizer)]
        )
        self.check = LoopCheck(tracked, self._flat, strangers)  # finds what would train something else
        self._engine = RingThread(
            self.shared,
            transport=transport.create(self.shared.interrupted),
            prepare_copy=self.replica.saving.ready,
            find_checkpoint=self.replica.origin.restorable,
        )
        self.evaluations = Evaluations(self.shared, tracked, self.course.seed, run_is=self, bus=bus)
        # who reads weights from a file has others than those that all have built
        digest = 0 if context.init_from else self.replica.digest() or 1
        self.shared.send(ev.Initialized(digest, self.replica.origin.restorable()))
        self.hearing = JobEventListener(
            self.shared, self._engine, self.replica.saving, self._chaos
        )  # what was heard of the job

    def go_on_from(self, done: int) -> None:
        """The script has loaded a state of its own, with so many steps: before `start`."""
        self.replica.origin.done = done
        self.shared.send(ev.ResumeStepDeclared(done))

    def start(self) -> None:
        """Start the engine, and register with the job (or be a world of one)."""
        self.replica.inspection.listen()
        self._engine.start()
        if self._bus is None:
            self._engine.on_world(_alone(self.context))
            return
        self._bus.follow(self.hearing.hear, job=self.context.job, areas=AREAS, from_seq=0)
        self._bus.every(heartbeats.INTERVAL, self._beat)
        self._register(-1)
        last = self._bus.call(lambda bus: bus.last(self.context.job, WorldChanged))
        if last is not None:  # the run goes on: we are a candidate
            self.hearing.hear(last)

    def close(self) -> None:
        """End all threads and sockets; who ends well has left the loop (`leave_loop`) before."""
        self._engine.close()
        self.batches.close()
        self.check.close()
        self.accumulation.close()
        self.timeline.close()
        self.replica.inspection.close()
        self._arrivals.close()
        self.replica.saving.close(0.0)

    def evaluate(
        self, dataset: Any, measure: Measure, *, micro_batch: int, name: str, collate: Collate | None
    ) -> dict[str, float]:
        """See `Ring.evaluate`."""
        try:
            means = self.evaluations.evaluate(dataset, measure, micro_batch=micro_batch, name=name, collate=collate)
            if policy.value_of(self.context.keep_best, name, means) is not None:
                self.replica.measured(begun=self.stage == "before")
            elif self.context.keep_best:
                wanted, gave = policy.metric_of(self.context.keep_best), ", ".join(sorted(means))
                script_misuse.tell(
                    "keep_best",
                    f"--keep-best: an evaluation gave {gave}, not {wanted}: without that no best one is kept",
                )
            return means
        finally:
            self.slots.samples = ()
            self.shared.enter("finish" if self.stage == "end" else "user")

    def hangs(self, why: str) -> None:
        """The main thread hangs where nobody waits for it (called on another thread): this process ends."""
        if self._bus is not None:
            end_process(self._bus, self.shared, self.slots.step, why)

    # -------------------------------------------------------------------------- what an evaluation asks (`Whereabouts`)

    def place(self) -> Place:
        """Where the script is."""
        if self.slots.slot >= 0:
            raise UsageError(
                f"ring.evaluate was called inside the loop over the micro-batches of step {self.slots.step}",
                hint="workers have different numbers of micro-batches: call it between two steps, or after the last",
            )
        if self.stage == "":
            raise UsageError(
                "ring.evaluate was called before the first step",
                hint="call it in the loop over the steps, or after it: before it a joiner has other weights",
            )
        return Place(
            self.stage, self.shared.state.total if self.stage == "end" else self.replica.position, self.replica.chain
        )

    def world(self) -> tuple[int, tuple[str, ...]]:
        """Generation, and members in ring order, of the newest world heard; alone there is none."""
        return self.hearing.members_of, self.hearing.members or (self.context.worker,)

    def measuring(self, samples: tuple[int, ...]) -> None:
        """A micro-batch of these samples is measured now: what heartbeats and failure reports say."""
        self.raise_if_over()
        self.slots.samples = samples
        self.shared.enter("evaluate")

    @property
    def alone(self) -> bool:
        """A world of one, without a launcher."""
        return self._bus is None

    @property
    def stopping(self) -> bool:
        """The whole run was asked to stop."""
        return self.shared.state.stopping

    def hand_over(self, seconds: float) -> None:
        """What was begun is sent, the ledger is stored, as far as can be in so many seconds."""
        self._engine.hand_over(seconds)

    def raise_if_over(self) -> None:
        """Raise what ended the engine, or `Left` if this worker is out of the run for good."""
        with self.shared.lock:
            error, left = self.shared.state.error, self.shared.state.exit_reason
        if error is not None:
            raise error
        if left:
            self.over = True
            raise Left(left)

    def with_gradients(self, parameters: Sequence[torch.nn.Parameter] | None) -> list[torch.nn.Parameter]:
        """Those of some parameters, or of all that are trained, that have a gradient of the step."""
        if self.done == 0 or (self.current is not None and not self.current.complete):
            raise UsageError(
                "the gradient of the step is not in place yet",
                hint="clip after the loop over the micro-batches, before optimizer.step()",
            )
        return [p for p in (self._flat.parameters if parameters is None else parameters) if p.grad is not None]

    # ------------------------------------------------------------------------------------------- the job

    def leave(self, reason: str) -> None:
        """Ask to be planned out; the loop ends at a step boundary with `Left`."""
        self.shared.send(ev.LeaveRequested(reason))

    def _generators(self) -> list[str]:
        """Return the names of the script's own random number generators."""
        roots = {"the dataset": self.batches.dataset, "the script": sys.modules.get("__main__")}
        return [name for name, _ in script_random_generators.find({**roots, **self._tracked.modules})]

    def _register(self, held: int) -> None:
        listener = self._engine.listener
        self._registration.send(held, listener.address if listener is not None else "")

    def _restored(self) -> CheckpointRestored | None:
        """What the job's log says last of a state that a run went on from."""
        if self._bus is None:
            return None
        last = self._bus.call(lambda bus: bus.last(self.context.job, CheckpointRestored))
        return last.event if last is not None and isinstance(last.event, CheckpointRestored) else None

    def _script_bytes(self) -> bytes:
        """Return the `script` field of a snapshot or checkpoint."""
        variables = untracked_state.script_variables(sys._getframe())  # noqa: SLF001
        return position_bytes(self.batches, self._untracked.check(variables))

    def _say_once(self, text: str) -> None:
        """What all workers find alike is said by the first of them."""
        if self._bus is None or self.hearing.members[:1] == (self.context.worker,):
            say(text)

    def _beat(self) -> None:
        self._beats += 1
        if self._bus is not None and self._beats % heartbeats.one_in(len(self.hearing.members)) == 0:
            self._bus.beat(self.context.job, self._gauge.heartbeat())


def drain_soon(run: Parts, reason: str) -> None:
    """Ask the run to leave, from a signal handler: a thread of its own takes the locks."""
    threading.Thread(target=run.leave, args=(reason,), name="drain", daemon=True).start()


def _alone(context: WorkerContext) -> WorldChanged:
    me = Member(worker=context.worker, incarnation=context.incarnation, node=context.node, pid=os.getpid(), address="")
    return WorldChanged(
        generation=1, run=context.run, status="running", members=(me,), reason="no launcher: a world of one"
    )
