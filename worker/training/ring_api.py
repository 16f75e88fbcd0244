"""What a script holds: `join()` gives a `Ring`."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any, Self

import torch

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.runtime.errors import NotFinite, StateError, UnsupportedInRingMode, UsageError
from reknit.worker.data.batches import Collate
from reknit.worker.data.inputs import batches_of, evaluated
from reknit.worker.process import mode, sigterm
from reknit.worker.process.failure import Interrupted, is_the_scripts

from . import current_session, save_file
from .gradient.multi_round_steps import Accumulation, LrRule
from .gradient.rounds_per_step import GradientNoise
from .once_per_machine import once
from .session import ONE_TRAINING, Session
from .session_without_ring import LeaseSession
from .step_api import Step


class Ring:
    """A worker's place in the ring, as the script holds it. Made by `reknit.join()`, used as a context manager."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._process = os.getpid()

    def __enter__(self) -> Self:
        """Enter the session."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Leave: well after the last step, at once on an exception (which goes on to the caller)."""
        if os.getpid() != self._process:
            return  # a process that the script has forked: our threads are not here, and the session is not its own
        well = error is None or isinstance(error, Interrupted)
        well = well or (isinstance(error, SystemExit) and error.code in {None, 0})
        if error is not None and is_the_scripts(error):
            # before the door is shut: else all that the others see is that nobody listens there any more
            self._session.failed(error)
        try:
            if well:
                self._session.left_loop()
        except BaseException:
            well = False
            raise
        finally:
            self._session.close(failed=not well)

    def track(self, **objects: Any) -> None:
        """Name what belongs to the state: joiners receive it, checkpoints hold it.

        Args:
            objects: modules, and anything with `state_dict` and `load_state_dict` (optimizers, schedulers, …). The
                gradients of all parameters of the modules that require one are reduced. Wrap counters and other plain
                values in `reknit.Values`.

        Raises:
            StateError: an object has no state that can travel, or its name is taken.
            UsageError: `steps` was called already.
        """
        self._session.track(**objects)

    def merge(self, name: str, how: str | Callable[[torch.Tensor | None, list[torch.Tensor]], torch.Tensor]) -> None:
        """Say how the values that a step's micro-batches leave in a buffer become one; before `steps`.

        Each micro-batch starts from the buffer as it was before the step. A buffer of a custom module that has
        several elements and changes in the forward pass must be declared; see "Buffers" in docs/script.md.

        Args:
            name: of the buffer, with the name that its module is tracked by: `model.bank.seen`; or a pattern, `*.seen`.
            how: `mean` (for each element, over the micro-batches that wrote it), `sum` (of what was added), `min`,
                `max`, `first`, `last`, or a function that receives the value before the step and the list of the
                micro-batches' values, in their order, and returns the new value.

        Raises:
            UsageError: there is no such buffer or way, or `steps` was called already.
        """
        self._session.merge(name, how)

    def steps(
        self,
        dataset: Any,
        *,
        micro_batch: int | None = None,
        slots: int = 8,
        epochs: int = 1,
        seed: int = 0,
        collate: Collate | None = None,
        steps: int | None = None,
        done: int = 0,
        accumulate: int | Mapping[int, int] | GradientNoise = 1,
        lr_rule: LrRule | None = None,
    ) -> Iterator[Step]:
        """Run over the data: one `Step` after the other, the same on every worker.

        Args:
            dataset: map-style (`__len__`, `__getitem__`), or a `DataLoader` over one, whose sampler, batches and
                processes are used as they are; equal on all workers.
            micro_batch: samples a slot; a loader has its own batch size.
            slots: slots a step; the global batch is `slots * micro_batch` however many workers there are.
                `reknit run --slots` overrides it.
            epochs: passes over the dataset; each sample once an epoch, the last step of an epoch may be smaller.
            seed: root of the sample order and of each slot's random numbers.
            collate: list of samples to batch.
            steps: of the whole run, in place of `epochs`. Without a dataset (None) `for draw in step:` gives a seed and
                generators for each slot, and the script makes the batch.
            done: steps that are in the state which the script has loaded from a file of its own. Who joins, and a run
                with a newer checkpoint, has more.
            accumulate: rounds of `slots` that are added up until the optimizer steps: a number; `{0: 1, 1000: 4}`, four
                from step 1000 on; or `reknit.GradientNoise(largest=8)`, as many as the gradients ask for.
            lr_rule: how the learning rate follows them: `linear` (4 rounds, 4 times the rate), `sqrt` (twice), or not.

        Raises:
            UsageError: a number is below 1, the dataset is empty or has no length, nothing is tracked.
            RefusedByJob: the job does not let this worker in; the text names the first difference.
        """
        slots = self._session.slots or slots
        return self._session.run(
            batches_of(
                dataset, micro_batch=micro_batch, slots=slots, epochs=epochs, seed=seed, collate=collate, steps=steps
            ),
            done=done,
            accumulation=Accumulation(slots, accumulate, lr_rule),
        )

    def clip_grad_norm_(
        self,
        max_norm: float,
        norm_type: float = 2.0,
        *,
        parameters: Iterable[torch.nn.Parameter] | None = None,
        error_if_nonfinite: bool = False,
    ) -> float:
        """Clip the gradients by their norm: after the loop over the micro-batches, before `optimizer.step()`.

        As `torch.nn.utils.clip_grad_norm_`.

        Args:
            max_norm: the norm is at most this afterwards.
            norm_type: 2, 1, any other p > 0, or infinity.
            parameters: whose gradients; all that are trained by default.
            error_if_nonfinite: raise if the norm is NaN or Inf.

        Returns:
            The norm before clipping, the same on every worker.

        Raises:
            UsageError: no step's gradient is in place.
            NotFinite: asked for, and the norm is not finite.
        """
        run = self._session.running
        if run is None:
            raise UsageError(
                "there is no gradient to clip", hint="call ring.clip_grad_norm_ in the loop over the steps"
            )
        trained = run.with_gradients(None if parameters is None else list(parameters))
        norm = torch.nn.utils.get_total_norm([p.grad for p in trained if p.grad is not None], norm_type)
        if error_if_nonfinite and not norm.isfinite():
            raise NotFinite(
                f"the norm of order {norm_type:g} of the gradients is {norm}, so they cannot be clipped",
                hint="step.nonfinite names the micro-batches that it came from",
            )
        torch.nn.utils.clip_grads_with_norm_(trained, max_norm, norm)
        return float(norm)

    def evaluate(
        self,
        dataset: Any,
        measure: Callable[[Any], Mapping[str, Any]],
        *,
        micro_batch: int | None = None,
        name: str = "",
        collate: Collate | None = None,
    ) -> dict[str, float]:
        """Measure a dataset with all workers together: the same result, bit for bit, for any number of them.

        Every worker's script must come by, between two steps or after the last one. The dataset is cut into
        micro-batches, which the workers share; what a worker that dies leaves is measured by the others. Buffers of
        tracked modules and the states of random generators are as before afterwards; `model.eval()` is yours to call.

        Args:
            dataset: map-style, or a `DataLoader` over one; equal on all workers.
            measure: batch -> name -> mean over the micro-batch (a number, or a tensor with one element), or
                (sum, count). Called without gradients, and with random numbers of the micro-batch's own.
            micro_batch: samples a micro-batch; a loader has its own batch size.
            name: shown in events; tells evaluations at one place apart (else they are counted).
            collate: list of samples to batch.

        Returns:
            Means over the dataset, by name; a metric counts in the micro-batches that gave it.

        Raises:
            UsageError: called before the first step or inside the loop over micro-batches; wrong numbers; a metric that
                is none.
        """
        run = self._session.running
        self._session.look_after_loop()
        if run is None:
            raise UsageError("ring.evaluate was called before ring.steps", hint="call it in the loop over the steps")
        dataset, size, collate = evaluated(dataset, micro_batch, collate)
        return run.evaluate(dataset, measure, micro_batch=size, name=name, collate=collate)

    def save(self, value: Any, path: str | os.PathLike[str]) -> bool:
        """Write a file with `torch.save`, on the lead only, whole or not at all; the others do nothing.

        A process that dies while it writes leaves the file that was there before. If the lead dies before it writes,
        nobody writes this time: the next call does. What must survive without a gap is a checkpoint's business.

        Args:
            value: as `torch.save` takes it.
            path: the file; its folder is made if it is missing.

        Returns:
            True on the worker that wrote.

        Raises:
            UsageError: called before the first step: nobody is the lead yet.
            OSError: it cannot be written.
        """
        if not self._session.members:
            raise UsageError(
                "ring.save was called before the first step: nobody is the lead yet",
                hint="call it in the loop over the steps, or after it",
            )
        if not self.lead:
            return False
        save_file.save(value, path)
        return True

    def once(self, name: str) -> AbstractContextManager[bool]:
        """Have something done by one worker of each machine, while the others wait: files prepared, a cache built.

            with ring.once("tokens") as mine:
                if mine:
                    build("tokens.pt")

        If that worker dies in the middle or raises, the next one gets True; who comes when it is done gets False, also
        a worker that is started later in this run.

        Args:
            name: tells several such places apart.

        Returns:
            A context manager that gives True to the one who is to do it.

        Raises:
            UsageError: there is no folder for temporary files.
        """
        if self._session.bus is None:
            return contextlib.nullcontext(True)
        return once(name, f"{self._session.context.job}/{self._session.context.run}")

    @property
    def job(self) -> str:
        """Name of the job; "solo" without a launcher."""
        return self._session.context.job

    @property
    def run(self) -> str:
        """Name of the run, made of the time at which it began: for folders and loggers.

        The same on all workers from the first line on, on those that come later, and after a resume.
        """
        return self._session.run_name

    @property
    def id(self) -> str:
        """This worker's id; "solo" without a launcher."""
        return self._session.context.worker

    @property
    def size(self) -> int:
        """Workers in the ring now.

        Raises:
            UsageError: asked before the first step: nobody knows it yet.
        """
        if not self._session.members:
            raise UsageError(
                "ring.size was asked before the first step: it is not known yet, and changes",
                hint="the global batch is slots × micro_batch for any number of workers: no learning rate needs it",
            )
        return len(self._session.members)

    @property
    def generation(self) -> int:
        """Number of the present world; 0 before the first."""
        run = self._session.running
        return run.shared.state.generation if run is not None else 0

    @property
    def lead(self) -> bool:
        """True on exactly one worker of a world: the one to print and to save. After the run, of its last world.

        Raises:
            UsageError: asked before the first step: nobody is the lead yet.
        """
        if not self._session.members:
            raise UsageError(
                "ring.lead was asked before the first step: nobody is the lead yet",
                hint="load weights on every worker; make folders with exist_ok=True; `with ring.once(name) as mine:` "
                "has one worker prepare something while the others wait",
            )
        self._session.look_after_loop()
        return self._session.lead == self.id


def _is_a_script() -> bool:
    """True if a script runs; at a prompt, in a notebook or under pytest people train as often as they like."""
    at_a_prompt = hasattr(sys, "ps1") or "ipykernel" in sys.modules
    return not at_a_prompt and "PYTEST_CURRENT_TEST" not in os.environ


def join() -> Ring:
    """Join the ring that `reknit run` has prepared; without a launcher, be a world of one.

    Raises:
        StateError: this process has a session already.
        UsageError: the script has trained already: one training a run.
        ControlPlaneUnreachable: the broker does not answer.
    """
    if not isinstance(current_session.current(), LeaseSession | None):
        raise StateError("this process has joined already", hint="one reknit.join() at a time in a process")
    mode.select_ring("called reknit.join()")
    context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
    if current_session.trained() and (context is not None or _is_a_script()):
        raise UnsupportedInRingMode("reknit.join was called again after a training that is over", hint=ONE_TRAINING)
    sigterm.keep()
    if current_session.was_asked_to_leave():
        raise SystemExit(128 + signal.SIGTERM)
    session = Session(context)
    current_session.become(session)
    return Ring(session)
