"""Which call is which, on all workers alike: by the place in the run, the function, and how many calls of it before."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from reknit.core.errors import UsageError
from reknit.worker.session.session import Session

from .collective_input_exchange import ProcessLog, SharedCall
from .each_rank import Nobody, Others


class CallsInRing:
    """The script's calls in which there are other processes; see `collective_scope.Script` and `process_log.Workers`.

    Args:
        session: of this worker.
        size: how many processes there are.
        number: which one we are before the first step.
        zero: which worker is process 0 now.

    Attributes:
        comes: tells whether the script is on its way to where the others are, who have this behind them.
        waits_to_begin: tells whether it has a step, and no batch of it: the others came here after the step before.
    """

    def __init__(self, session: Session, *, size: int, number: int, zero: Callable[[], str]) -> None:
        self._session, self._size, self._number, self._zero = session, size, number, zero
        self._log: ProcessLog | None = None
        self._place = ""
        self._counts: Counter[str] = Counter()
        self._numbers: dict[str, int] = {}
        self.comes: Callable[[], bool] = lambda: False
        self.waits_to_begin: Callable[[], bool] = lambda: False

    def me(self) -> int:
        """See `Script`: settled when a call begins, for the time of that call."""
        self._numbers = numbered(self._session.members, self._zero(), self._size) if self._session.members else {}
        return self._own_number()

    def _own_number(self) -> int:
        """Rank 0's replacement is not process 0 while it catches up: what it gave would count for all."""
        outside = self._number or int(bool(self._numbers) and self._size > 1)
        return self._numbers.get(self._session.context.worker, outside)

    def others(self, name: str, *, effects: bool = True) -> Others:
        """See `Script`, and `SharedCall`.

        Raises:
            UsageError: a gradient is being computed.
        """
        bus, context = self._session.bus, self._session.context
        if bus is None or self._size == 1 or self.comes():
            return Nobody()
        if self._log is None:
            self._log = ProcessLog(bus, job=context.job, run=context.run, worker=context.worker, workers=self)
        run = self._session.running
        place, step = "before", -1
        if run is not None:
            if run.slots.slot >= 0:
                raise UsageError(
                    "a collective between a training batch and loss.backward(): workers have different numbers of them",
                    hint="evaluate after optimizer.step()",
                )
            now = run.place()
            place, step = f"{'after' if self.waits_to_begin() else now.stage}/{now.step}/{now.chain:016x}", now.step
            self._log.forget(step)
        if place != self._place:
            self._place, self._counts = place, Counter()
        count = self._counts[name]
        self._counts[name] += 1
        me = self._own_number()
        return SharedCall(self._log, f"{place}/{name}/{count}", step, me=me, size=self._size, effects=effects)

    def ranks(self) -> Sequence[int]:
        """See `Workers`; before the first step it is only known that there is a process 0, or will be."""
        here = [self._numbers[worker] for worker in self._session.members if worker in self._numbers]
        return here or sorted({0, self._number})

    def generation(self) -> int:
        """See `Workers`."""
        return self._session.running.world()[0] if self._session.running is not None else 0

    def at_work(self) -> None:
        """See `Workers`."""
        if self._session.running is not None:
            self._session.running.measuring(())

    def waits(self) -> None:
        """See `Workers`; in the heartbeats as if in the ring, so that one who hangs is found."""
        if self._session.running is not None:
            self._session.running.raise_if_over()
            self._session.running.shared.enter("reduce")


def numbered(members: Sequence[str], zero: str, size: int) -> dict[str, int]:
    """Return which process each worker is: one is 0, the others follow by their names, and begin anew at 1.

    Args:
        members: workers.
        zero: the one that is 0.
        size: how many processes there are, 2 or more.
    """
    others = sorted(worker for worker in members if worker != zero)
    return {zero: 0} | {worker: 1 + place % (size - 1) for place, worker in enumerate(others)}
