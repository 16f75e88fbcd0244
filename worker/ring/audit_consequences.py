"""What follows from an audit, on the engine thread: a slot is contested, somebody is put out, or chance is told."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from reknit.events import JobInexact, WorkerDiverged, WorkerRefused, WorldChanged
from reknit.runtime.errors import RefusedByJob, UsageError
from reknit.worker.collective import redundant_computation
from reknit.worker.collective.redundant_computation import Verdict
from reknit.worker.links.link import LinkBroken

from .majority_vote import Diverged
from .thread_exchange import Exchange


class Auditor:
    """Does what a verdict asks of one worker.

    Args:
        chance: names generators that the script keeps for itself.
    """

    def __init__(self, shared: Exchange, chance: Callable[[], Sequence[str]]) -> None:
        self._shared = shared
        self._chance = chance

    def stop(self, world: WorldChanged, step: int, verdict: Verdict) -> None:
        """A step was not committed: see to it that it is computed by those who can.

        Raises:
            RefusedByJob: this worker is put out.
            LinkBroken: another one is: the ring goes on without it.
            Diverged: nothing tells whose gradient is right.
            UsageError: this worker's script goes on after errors of its own.
        """
        if verdict.cause == "contested":
            self._shared.contest(verdict.slot)
            return
        compared = self._shared.auditing.compared_of(verdict.wrong, step)
        words = redundant_computation.words(verdict, step, self._shared.samples(step, verdict.slot), compared=compared)
        if verdict.cause == "unknown":
            raise Diverged(words, hint=redundant_computation.HINT)
        if verdict.cause == "left out":
            if self._shared.worker in verdict.wrong:
                raise UsageError(
                    f"{words}: {self._shared.auditing.caught}",
                    hint="let the script raise it: then another worker computes that micro-batch, and this one is "
                    "replaced",
                )
            raise LinkBroken("previous", words)
        if self._shared.worker == verdict.right:
            self._tell(world, step, verdict, words)
        if self._shared.worker in verdict.wrong:
            raise RefusedByJob(words)
        raise LinkBroken("previous", f"diverged: {', '.join(verdict.wrong)} must not go on", diverged=True)

    def committed(self, world: WorldChanged, step: int, verdict: Verdict) -> None:
        """A step was committed; if it cannot be reproduced, that is said once, and nothing is compared any more."""
        with self._shared.cv:
            auditing = self._shared.auditing
            auditing.committed(step)
            if auditing.caught:
                if verdict.checked:
                    auditing.shared_errors.add(auditing.caught)
                auditing.caught = ""
        if verdict.cause != "chance":
            return
        with self._shared.cv:
            self._shared.auditing.on = False
        if self._shared.worker != verdict.right:
            return
        words = redundant_computation.words(verdict, step, self._shared.samples(step, verdict.slot), self._chance())
        me = next(m for m in world.members if m.worker == self._shared.worker)
        self._shared.outlet.post(
            JobInexact(
                run=self._shared.context.run, worker="", incarnation=me.incarnation, node=me.node, difference=words
            )
        )

    def _tell(self, world: WorldChanged, step: int, verdict: Verdict, words: str) -> None:
        for member in world.members:
            if member.worker in verdict.wrong:
                self._shared.outlet.post(
                    WorkerDiverged(
                        worker=member.worker,
                        incarnation=member.incarnation,
                        node=member.node,
                        generation=world.generation,
                        step=step,
                        what="data" if verdict.cause == "data" else "gradient",
                        digest=0,
                        right=0,
                        observer=self._shared.worker,
                    )
                )
                self._shared.outlet.post(
                    WorkerRefused(worker=member.worker, incarnation=member.incarnation, reason=words)
                )
