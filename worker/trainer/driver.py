"""What any framework's Trainer needs in a ring: its session, and the main process's decisions."""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from reknit._utils.assignment import assigned
from reknit._utils.errors import ControlPlaneUnreachable, RefusedByJob, UsageError
from reknit.config.child_process_env import worker_context
from reknit.worker.api import State, open_ring_session
from reknit.worker.process import current_session, script_runner
from reknit.worker.process.failure import Interrupted, Left
from reknit.worker.ring.job.process import TERMINATED, report_end

from .trainer_ring import TrainerRing


@contextmanager
def trainer_session(state: State | None, prepare: Callable[[], None]) -> Iterator[TrainerRing]:
    """Call ``prepare``, and join the job. On a worker that leaves it, the process then ends.

    A `finally` block of the script could otherwise replace the result with this worker's weights.
    """
    ring = None
    try:
        prepare()
        with TrainerRing(open_ring_session(State() if state is None else state)) as ring:
            try:
                yield ring
            except Exception as error:
                # The ring would report the error as a failure of the script.
                if restart := current_session.history.review_error(error):
                    raise restart from None
                raise
    except Left as left:
        has_trained = current_session.history.has_trained
        # The code 0 would show that the script has run to its end.
        script_runner.exit_interpreter(script_runner.report(left) if has_trained else TERMINATED)
    except (Interrupted, RefusedByJob, ControlPlaneUnreachable) as error:
        if ring and ring.has_state:
            raise
        script_runner.exit_interpreter(report_end(error, worker_context()))


class Decisions:
    """Identifies the decisions of the main process, so that each worker waits for the same one.

    Attributes:
        is_local: Whether the workers may run different code now, as in a slot or a callback. A
            worker that waited there for the main process could wait forever.
    """

    def __init__(self, ring: TrainerRing) -> None:
        self.is_local = False
        self._ring = ring
        self._period = ""
        self._counts = collections.Counter[str]()  # How many of each kind the period has had.

    def start_period(self, name: str) -> None:
        """Mark a point that all workers reach, such as the end of a certain step."""
        self._period = name
        self._counts.clear()

    def local(self) -> AbstractContextManager[None]:
        """Set `is_local` in this context."""
        return assigned(self, "is_local", True)

    def key(self, kind: str) -> str:
        """Return the key of the next wait of some kind."""
        # Each kind has its own count, because a subclass may log only on the main process.
        self._counts[kind] += 1
        return f"{self._period}/{kind}/{self._counts[kind]}"

    def follow_main(self, kind: str, decide: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the main process's result of ``decide``. See `between_steps.follow_main`."""
        return self._ring.loop.follow_main(self.key(kind), decide)


def unsupported(feature: str) -> UsageError:
    """Return the error for a Trainer that needs restart mode."""
    hint = current_session.restart_mode_hint()
    return UsageError(f"ring mode does not support {feature}", hint=hint)
