"""The class ``Ring``, which ``reknit.join()`` returns."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import Any, Self

import torch

from reknit._utils.atomic_file import DurableFile
from reknit._utils.errors import NotFinite, UsageError
from reknit.worker.device.inventory import available_accelerator, device_count
from reknit.worker.ring.data.batches import Collate
from reknit.worker.ring.data.inputs import batches_of, resolve_eval_inputs
from reknit.worker.ring.gradients.accumulation import Accumulation, GradientNoise, LrRule
from reknit.worker.ring.gradients.buffers import MergeRules
from reknit.worker.ring.job.process import once

from .evaluation import Evaluator
from .loop import StepLoop
from .options import LoopOptions
from .session import RingSession
from .step import Step


class Ring:
    """A worker's handle on an elastic training run.

    Create it with :func:`join`, and use it as a context manager.
    """

    def __init__(self, session: RingSession) -> None:
        self._session = session
        self._merge_rules = MergeRules()
        self._evaluator: Evaluator | None = None

    def __enter__(self) -> Self:
        """Enter the ``with`` block and return this ``Ring``."""
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leave the ring: gracefully after a normal exit, and immediately after an exception."""
        self._session.end(error)

    def merge(
        self,
        name: str,
        how: str | Callable[[torch.Tensor | None, list[torch.Tensor]], torch.Tensor],
    ) -> None:
        """Declare how to combine the values that a step's micro-batches leave in a module buffer.

        Each micro-batch starts from the value that the buffer had before the step. Every buffer
        that changes in the forward pass must be declared, except those that PyTorch creates for
        normalization and quantization. See docs/how-to/ring-recipes.md.

        Args:
            name: The buffer's name, starting with the name of its module in the ``State``, such as
                ``model.bank.seen``. Shell patterns such as ``*.seen`` are allowed.
            how: ``"mean"`` (for each element, over the micro-batches that changed it, which suits
                memory banks), ``"mean_of_all"`` (over all micro-batches), ``"sum"`` (of the
                increments), ``"min"``, ``"max"``, ``"first"``, ``"last"``, or a function. The means
                are weighted by samples. The function receives the value before the step and the
                list of the micro-batches' values in slot order, and returns a tensor of the
                buffer's shape.

        Raises:
            UsageError: If no buffer matches, if ``how`` is unknown, or if :meth:`steps` was already
                called.

        Example::

            ring.merge("model.router.tokens_per_expert", "sum")
        """
        if self._session.loop is not None:
            raise UsageError(
                "ring.merge must be called before ring.steps",
                hint="call it before the training loop",
            )
        self._session.tracked.refresh()
        self._merge_rules.declare(self._session.tracked, name, how)

    def steps(
        self,
        dataset: Any,
        *,
        micro_batch: int | None = None,
        slots: int = 8,
        block_size: int | None = None,
        epochs: int = 1,
        seed: int = 0,
        collate: Collate | None = None,
        steps: int | None = None,
        done: int = 0,
        accumulate: int | Mapping[int, int] | GradientNoise = 1,
        lr_rule: LrRule | None = None,
    ) -> Iterator[Step]:
        """Start training, and return an iterator over the steps of the run.

        The global batch of a step consists of ``slots`` micro-batches, for any number of workers. A
        worker that joins or resumes a run receives the tracked state, and its iterator starts at
        the run's current step.

        Args:
            dataset: A map-style dataset, an iterable dataset, or a ``DataLoader``, whose sampler,
                batch size and worker processes are used. It must be equal on all workers. With
                None, each slot yields a seed and generators, from which the script creates its own
                batch.
            micro_batch: The number of samples per slot. Omit it for a ``DataLoader``.
            slots: The number of micro-batches per step. ``reknit run --slots`` overrides it.
            block_size: The number of consecutive micro-batches whose gradients are added first. A
                worker needs one gradient buffer per block, so ``slots`` divided by the usual number
                of workers uses the least memory. The value affects rounding. By default it is 1,
                but a worker with nondeterministic kernels adds all its micro-batches in one buffer.
                ``reknit run --block-size`` overrides it.
            epochs: The number of passes over the dataset. The last step of an epoch can be smaller
                than the others.
            seed: The seed of the sample order and of each slot's random numbers.
            collate: Converts a list of samples to a batch. It defaults to torch's
                ``default_collate``.
            steps: The length of the whole run in steps, instead of ``epochs``.
            done: The number of completed steps in a state that the script has loaded itself. A
                later checkpoint or the state of a running job takes precedence.
            accumulate: The number of rounds of ``slots`` micro-batches per optimizer step. Pass a
                number, a schedule such as ``{0: 1, 1000: 4}`` (four rounds from round 1000 on), or
                a :class:`GradientNoise`.
            lr_rule: Multiplies the learning rate by the number of rounds (``"linear"``) or by its
                square root (``"sqrt"``).

        Raises:
            UsageError: If an argument is invalid, the dataset is empty, the ``State`` has no
                module, or this is a second call.
            RefusedByJob: During the iteration, if this worker's configuration or state differs from
                the job's.

        Example::

            for step in ring.steps(dataset, micro_batch=32, slots=8, epochs=10):
                for x, y in step:
                    step.backward(F.cross_entropy(model(x), y))
                optimizer.step()
        """
        session = self._session
        slots = session.context.slots or slots
        batches = batches_of(
            dataset,
            micro_batch=micro_batch,
            slots=slots,
            epochs=epochs,
            seed=seed,
            collate=collate,
            steps=steps,
        )
        accumulation = Accumulation(slots, accumulate, lr_rule)
        loop = session.create_loop(
            batches,
            accumulation,
            self._merge_rules,
            LoopOptions(),
            block_size=block_size,
            done=done,
        )
        self._evaluator = Evaluator(loop)
        return session.start_loop(loop, self._evaluator.on_event)

    def clip_grad_norm_(
        self,
        max_norm: float,
        norm_type: float = 2.0,
        *,
        parameters: torch.Tensor | Iterable[torch.Tensor] | None = None,
        error_if_nonfinite: bool = False,
    ) -> float:
        """Clip the step's gradients in place, like :func:`torch.nn.utils.clip_grad_norm_`.

        Call this after the micro-batch loop and before ``optimizer.step()``.

        Args:
            max_norm: The maximum total norm.
            norm_type: The order of the norm: any positive number, or infinity.
            parameters: The parameters whose gradients to clip. It defaults to all trained
                parameters.
            error_if_nonfinite: Whether to raise an error if the total norm is NaN or Inf.

        Returns:
            The total norm before clipping, which is identical on all workers.

        Raises:
            UsageError: If the step's gradient is not in place.
            NotFinite: If ``error_if_nonfinite`` is set and the norm is not finite.

        Example::

            norm = ring.clip_grad_norm_(1.0)
            optimizer.step()
        """
        loop = self._session.loop
        if loop is None:
            raise UsageError(
                "there is no gradient to clip",
                hint="call ring.clip_grad_norm_ in the loop over the steps",
            )
        if loop.current is None or not loop.current.complete:
            raise UsageError(
                "the gradient of the step is not available yet",
                hint="clip after the loop over the micro-batches, before optimizer.step()",
            )
        if parameters is None:
            parameters = loop.core.gradients.parameters
        # Iterating over a tensor would yield its rows.
        parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        norm = torch.nn.utils.get_total_norm(gradients, norm_type)
        if error_if_nonfinite and not norm.isfinite():
            raise NotFinite(
                f"cannot clip the gradients: their norm of order {norm_type:g} is {norm}",
                hint="step.nonfinite lists the micro-batches that produced NaN or Inf",
            )
        torch.nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)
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
        """Evaluate a dataset on all workers together.

        The result is bitwise identical for any number of workers.

        Every worker must call this at the same point, between two steps or after the last one. The
        workers share the micro-batches, and take over those of a worker that fails. The buffers of
        tracked modules and the global random generators are restored afterwards. Call
        ``model.eval()`` and ``model.train()`` yourself.

        Args:
            dataset: A map-style dataset, or a ``DataLoader`` over one. It must be equal on all
                workers.
            measure: Returns a dict of metrics for a batch. Each is either the mean over the batch,
                as a number or a tensor with one element, or a ``(sum, count)`` pair. It runs under
                ``torch.no_grad()``, with a seed that is specific to the micro-batch.
            micro_batch: The number of samples per micro-batch. It defaults to the batch size of a
                ``DataLoader``.
            name: Identifies the evaluation in events.
            collate: Converts a list of samples to a batch.

        Returns:
            The mean of each metric, over the micro-batches that returned it.

        Raises:
            UsageError: If called before the first step or inside the micro-batch loop, if an
                argument is invalid, or if a metric is not a number.

        Example::

            def measure(batch):
                x, y = batch
                return {"accuracy": (model(x).argmax(1) == y).float().mean()}


            accuracy = ring.evaluate(validation, measure, micro_batch=256)["accuracy"]
        """
        evaluator = self._evaluator
        self._session.finish_if_loop_was_left()
        if evaluator is None:
            raise UsageError(
                "ring.evaluate was called before ring.steps",
                hint="call it in the loop over the steps",
            )
        dataset, size, collate = resolve_eval_inputs(dataset, micro_batch, collate)
        return evaluator.evaluate(dataset, measure, micro_batch=size, name=name, collate=collate)

    def save(self, value: Any, path: str | os.PathLike[str]) -> bool:
        """Write a file atomically with :func:`torch.save` on the main process.

        Call it on all workers, between two steps or after the last one. The others wait for the
        write, and repeat it if the main process fails. Until then, the previous file remains.

        Args:
            value: The object to save.
            path: The file to write. Missing directories are created.

        Returns:
            Whether this worker wrote the file.

        Raises:
            UsageError: If called before the first step, when no main process has been chosen.
            OSError: If the file cannot be written.

        Example::

            ring.save(model.state_dict(), "output/model.pt")
        """
        loop = self._started_loop(
            "ring.save cannot be called", hint="call it in the loop over the steps, or after it"
        )
        has_written = False

        def write(confirm: Callable[[], None]) -> None:
            nonlocal has_written
            # A missing directory would otherwise crash each worker in turn as the main process.
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            with DurableFile(Path(path)) as file:
                # A `DurableFile` has no buffer to flush.
                stream: Any = SimpleNamespace(write=file.write, flush=lambda: None)
                torch.save(value, stream)
                confirm()
            has_written = True

        self._session.finish_if_loop_was_left()
        loop.write_once(write)
        return has_written

    def once(self, name: str) -> AbstractContextManager[bool]:
        """Run a block on one worker per machine, for example to download a dataset.

        The machine's other workers wait until the block has completed.

        If that worker raises or dies inside the block, the next worker runs it. Once the block has
        completed, all workers of this run on the machine skip it, including those that start later.

        Args:
            name: Distinguishes several such blocks.

        Returns:
            A context manager whose value is whether this worker must do the work.

        Raises:
            UsageError: If the directory for temporary files is not writable.

        Example::

            with ring.once("tokens") as is_my_turn:
                if is_my_turn:
                    tokenize_corpus("tokens.pt")
        """
        if self._session.bus is None:
            return contextlib.nullcontext(True)
        return once(name, f"{self._session.context.job}/{self._session.context.run}")

    @property
    def job(self) -> str:
        """The name of the job, or ``"solo"`` without a launcher."""
        return self._session.context.job

    @property
    def run(self) -> str:
        """The name of the run, which is derived from its start time.

        Use it to name directories and loggers.

        It is available before the first step, and it is the same on all workers and after a resume.
        """
        return self._session.run_name

    @property
    def id(self) -> str:
        """The ID of this worker, or ``"solo"`` without a launcher."""
        return self._session.context.worker

    @property
    def device(self) -> torch.device:
        """The device that this worker should train on, or the CPU if there is no accelerator.

        Each worker of a node gets a different device, as long as there are enough. Without a
        launcher, it is the first device.

        Example::

            model.to(ring.device)
        """
        accelerator = available_accelerator()
        if accelerator is None:
            return torch.device("cpu")
        index = self._session.context.device % device_count(accelerator)
        return torch.device(accelerator.type, index)

    @property
    def size(self) -> int:
        """The current number of workers in the ring. It changes with the membership.

        Raises:
            UsageError: If accessed before the first step.
        """
        loop = self._started_loop(
            "ring.size is not available",
            hint="the global batch size is slots × micro_batch for any number of workers, so do "
            "not scale the learning rate by ring.size",
        )
        return len(loop.core.membership.members)

    @property
    def generation(self) -> int:
        """The number of the current membership, which grows with each change.

        It is 0 before the first step.
        """
        return self._session.job.generation

    @property
    def is_main_process(self) -> bool:
        """Whether this worker should write logs and files, like ``rank == 0`` in DDP.

        It is true on exactly one worker at a time. The main process can change when the membership
        changes, so do not cache this value. After training it reflects the final membership.

        After a ``break`` in the training loop, the first access blocks until the workers have
        agreed whether the run ends, because only a worker that has ended it can be the main
        process.

        Raises:
            UsageError: If accessed before the first step, when no main process has been chosen.
        """
        loop = self._started_loop(
            "ring.is_main_process is not available",
            hint="load weights on every worker and create directories with exist_ok=True; to "
            "prepare something on one worker while the rest wait, use `with ring.once(name) as "
            "mine:`",
        )
        self._session.finish_if_loop_was_left()
        return loop.is_main_process

    def _started_loop(self, problem: str, hint: str) -> StepLoop:
        loop = self._session.loop
        if loop is None or not self.generation:
            raise UsageError(f"{problem} before the first training step", hint=hint)
        return loop
