"""Where workers put up what they have measured, and read what the others have: the job's log."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import xxhash

from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.events import CheckpointRestored, EvaluationDiffers, EvaluationFinished, EvaluationPart, JobSubmitted
from reknit.runtime import log
from reknit.runtime.errors import ControlPlaneUnreachable

from .scores import Difference, Sheet, unpack

_log = log.get("evaluation")


def beginning(bus: BusThread, job: str, run: str, check: Callable[[], None]) -> tuple[int, JobSubmitted | None]:
    """Return the sequence at which a run begins, and the job's settings, which are there.

    Args:
        bus: the worker's connection.
        job, run: whose beginning.
        check: see `Board`.
    """
    while True:
        try:
            told = bus.call(lambda bus: bus.backlog(job=job, areas=("job",)))
        except ControlPlaneUnreachable:
            check()
            continue
        for received in told:
            if isinstance(received.event, JobSubmitted) and received.event.run == run:
                return received.seq, received.event
        return 1, None


class Board:
    """Scores on the job's log. It is read from the beginning of the run, when the first evaluation begins.

    `check` raises what ends the script, if it is to end while the broker is away. `patience`: seconds that a
    micro-batch may take after the last step once others have its scores; 0: no limit.
    """

    def __init__(self, bus: BusThread, context: WorkerContext, check: Callable[[], None]) -> None:
        self.cv = threading.Condition()  # guards the sheets, notified when one changes
        self._bus, self._job, self._run, self._worker = bus, context.job, context.run, context.worker
        self._sheets: dict[str, Sheet] = {}
        self._steps: dict[str, int] = {}
        self._heard: dict[tuple[str, str], float] = {}
        self._finished: set[str] = set()
        self._restored: list[tuple[int, int]] = []
        self._least = 0
        began, submitted = beginning(bus, context.job, context.run, check)
        self.patience = submitted.ring_stuck_after if submitted is not None else 0.0
        bus.follow(self._hear, job=context.job, areas=("evaluation", "checkpoint"), from_seq=began)

    @property
    def connected(self) -> bool:
        """What is posted is put up at once, not some time later."""
        return self._bus.connected

    def sheet(self, evaluation: str) -> Sheet:
        """The sheet of an evaluation, the same object each time; to be read under `cv`."""
        return self._sheets.setdefault(evaluation, Sheet())

    def heard(self, evaluation: str, worker: str) -> float:
        """Monotonic time of a worker's newest part, 0 for none."""
        return self._heard.get((evaluation, worker), 0.0)

    def post(self, part: EvaluationPart) -> None:
        """Put up what was measured, now or when the broker is back; it counts once it is on the sheet."""
        self._bus.post(self._job, part)

    def finish(self, event: EvaluationFinished) -> None:
        """Say that an evaluation is over; stored once, whoever says it."""
        with self.cv:
            if event.evaluation in self._finished:
                return
        # hashed: an id is a header, and the name in it is the user's
        digest = xxhash.xxh3_128_hexdigest(event.evaluation.encode("utf-8", "surrogatepass"))
        self._bus.post(self._job, event, id=f"finished/{event.run}/{digest}")

    def forget(self, step: int) -> None:
        """Evaluations of states before this many steps are not asked for any more."""
        with self.cv:
            self._least = max(self._least, step)
            old = [e for e, of in self._steps.items() if of < self._least]
            for evaluation in old:
                del self._steps[evaluation]
                self._sheets.pop(evaluation, None)
            self._heard = {key: at for key, at in self._heard.items() if key[0] in self._steps}
            self._finished &= self._steps.keys()

    def _hear(self, received: Received) -> None:
        event = received.event
        if isinstance(event, CheckpointRestored) and event.run == self._run:
            self._void(event.generation, event.step)
        elif isinstance(event, EvaluationPart | EvaluationFinished) and event.run == self._run:
            with self.cv:
                if event.step >= self._least:
                    self._steps[event.evaluation] = event.step
                    self._take(event)
                    self.cv.notify_all()

    def _take(self, event: EvaluationPart | EvaluationFinished) -> None:
        if isinstance(event, EvaluationFinished):
            self._finished.add(event.evaluation)
            return
        if any(event.generation < generation and event.step >= step for generation, step in self._restored):
            return  # measured on a line that is lost
        self._heard[event.evaluation, event.worker] = time.monotonic()
        try:
            scores = unpack(event.scores)
        except ValueError as error:
            _log.error("scores skipped", evaluation=event.evaluation, worker=event.worker, reason=str(error))
            return
        differences = self.sheet(event.evaluation).take(event.worker, event.generation, scores)
        if differences and event.worker == self._worker:
            self._tell(event, differences)

    def _tell(self, part: EvaluationPart, differences: list[Difference]) -> None:
        found = differences[0]
        _log.error(
            "another worker measured other values",
            evaluation=part.evaluation,
            micro_batches=len(differences),
            worker=found.first,
            reason=f"micro-batch {found.number}: {found.detail}",
        )
        self._bus.post(
            self._job,
            EvaluationDiffers(
                run=part.run,
                evaluation=part.evaluation,
                step=part.step,
                micro_batches=tuple(d.number for d in differences),
                worker=part.worker,
                first=found.first,
                detail=found.detail,
            ),
        )

    def _void(self, generation: int, step: int) -> None:
        with self.cv:
            self._restored.append((generation, step))
            for evaluation, of in self._steps.items():
                if of >= step:
                    self.sheet(evaluation).void(generation)
            self.cv.notify_all()
