"""How a script's part in the run ends: after the last step, by a `break`, or since the others have ended it.

    ending.after_last_step()       the loop has come to its end
    ending.left_loop(asked)        the script has left the loop before its last step, and well
    ending.overruled()             the others have, and this script is in the middle of a step that nobody commits

All that end a run have the same state: that after the last committed step. It is saved, and `worker.finished` says so.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable

from reknit.events import WorkerFinished
from reknit.worker.process.failure import Interrupted, Left
from reknit.worker.ring import events as ev
from reknit.worker.ring.tasks import Begin, Compute, Done, Task

from .run_parts import Parts

_HAND_OVER = 5.0
"""Seconds to send and store what was begun when the script leaves the loop early; and to be let go by the others."""
_WRITING = 60.0
"""Seconds to finish checkpoint files at the end of a run."""


class Ending:
    """The end of one run, on the main thread."""

    def __init__(self, run: Parts, take: Callable[[None], Task]) -> None:
        self._run, self._take = run, take

    def after_last_step(self) -> None:
        """Serve learners until everybody has the last result, then say so; `Interrupted`: the run was stopped."""
        run, shared = self._run, self._run.shared
        run.replica.begin(run.slots.step)
        run.replica.enter(run.slots.step)
        shared.enter("finish")
        while not isinstance(work := self._take(None), Done):
            if not isinstance(work, Begin):  # left out and taken in again meanwhile: the state received is the last
                raise AssertionError(f"{work} after the last step")  # noqa: TRY004 - a bug here
            run.replica.begin(work.step)
        self._agreed()
        if shared.state.total < run.course.steps and (
            run.stopping or not (shared.state.ended_by or shared.state.data_exhausted)
        ):
            _interrupt()

    def left_loop(self, asked: str) -> None:
        """Agree with the others whether the run ends here, or goes on without this worker.

        `asked`: why this worker was asked to leave, before its script left the loop; empty: it was not.
        """
        run, shared = self._run, self._run.shared
        if self._run.over:
            return
        if run.alone or run.current is None:
            if run.current is None:
                run.leave("its script has begun no step")
            run.hand_over(_HAND_OVER)
            self._run.over = True
            return
        if asked:
            run.leave(asked)
        run.slots.abandon()
        run.slots.step = run.current.index + run.current.complete
        shared.send(ev.LoopLeft())
        run.replica.begin(run.slots.step)
        run.replica.enter(run.slots.step)
        shared.enter("finish")
        try:
            while isinstance(work := self._take(None), Compute):
                run.slots.leave_empty(work.step, work.slot)
        except Left:
            self._run.over = True  # the others have gone on, and let us go
            return
        if isinstance(work, Done):
            self._agreed()
            return
        self._part_alone()

    def overruled(self) -> Left | Interrupted:
        """The others' scripts have ended the run before the step that this one computes; returns what ends it too."""
        by, step = self._run.shared.state.ended_by, self._run.shared.state.total
        self._agreed()
        if self._run.stopping:
            return Interrupted("the run was stopped")
        said = (
            f"the run ended after step {step - 1}, where the script left its loop on {', '.join(sorted(by))}; "
            "here it did not, so what it does after the loop is done there"
        )
        print(f"reknit: {said}", file=sys.stderr, flush=True)  # noqa: T201 - the worker's log
        return Left(said)

    def _agreed(self) -> None:
        run, shared = self._run, self._run.shared
        run.replica.end(_WRITING)
        self._run.over = True
        run.stage = "end"
        shared.sink.post(
            WorkerFinished(
                worker=shared.worker,
                incarnation=shared.state.incarnation,
                generation=shared.state.generation,
                step=shared.state.total,
                state_hash=f"{run.replica.last_digest():016x}",
            )
        )

    def _part_alone(self) -> None:
        """The others have gone on already: wait until they do without us, then the script goes on to its end."""
        run, shared = self._run, self._run.shared
        said = f"the script left its loop after step {run.slots.step - 1} here, and goes on elsewhere"
        if not shared.state.leave_reason:
            print(f"reknit: {said}", file=sys.stderr, flush=True)  # noqa: T201 - the worker's log
            run.leave(said)
        shared.wait_until(lambda: shared.state.exit_reason or shared.state.closed, _HAND_OVER)
        run.hand_over(_HAND_OVER)
        self._run.over = True


def _interrupt() -> None:
    """Do in the script what Ctrl-C does alone: call its own handler, after which the loop is over, or raise."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise Interrupted("the run was stopped")
    try:
        handler(signal.SIGINT, sys._getframe())  # noqa: SLF001 - what a handler is given
    except KeyboardInterrupt as error:
        raise Interrupted("the run was stopped") from error
