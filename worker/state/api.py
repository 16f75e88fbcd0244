"""The public class ``reknit.State``."""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from torch import nn

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.runtime.errors import UsageError
from reknit.worker.process import agent_channel

from .capture import capture
from .ddp.bucket_order import ddp_models
from .ddp.ordered_reduction import OrderedHooks
from .group import report
from .items import Items

if TYPE_CHECKING:
    from .loops.nested_loops import Loops
    from .loops.trainer_loops import TrainerLoops

T = TypeVar("T")


class State:
    """The training state, which survives failures.

    In restart mode, the state is saved to memory between steps, and :meth:`loop` continues from there after a
    restart. With the same world size, the result is bitwise identical to a run without failures. Under ``python`` or
    ``torchrun``, nothing is saved and the script computes the same result.

    Each item becomes an attribute. An item is an object with ``state_dict()`` and ``load_state_dict()``, a random
    generator, an ``Accelerator``, or a plain value (a number, string, tensor, array, or a container of these). Items
    may differ between ranks. The global random generators and the loop positions are saved automatically. A process
    has one ``State``.

    In ring mode, pass the ``State`` to :func:`reknit.join`, without options. It is then sent to joining workers and
    saved in checkpoints, and must be equal on all workers. Random generators are reseeded for each micro-batch instead
    of being saved.

    Args:
        snapshot_every: Steps between two snapshots. By default, snapshots take about 1.5 % of the time.
        on_resize: Called as ``on_resize(old_world_size, new_world_size)`` after resuming with a different world size.
        skip_restore_check: The names of items that must not be read back after a restore, for example because their
            ``state_dict()`` has side effects or their ``load_state_dict()`` ignores some tensors on purpose.
        **items: The state to save.

    Raises:
        UsageError: If an option is invalid.

    Example::

        state = reknit.State(model=model, optimizer=optimizer, best=0.0)
        for epoch in state.loop(range(10)):
            sampler.set_epoch(epoch)
            for batch in state.loop(loader):
                train_step(batch)
            state.best = max(state.best, evaluate())
    """

    __slots__ = ("_runner",)
    _runner: _Runner

    def __init__(
        self,
        *,
        snapshot_every: int | None = None,
        on_resize: Callable[[int, int], object] | None = None,
        skip_restore_check: Collection[str] = (),
        **items: Any,
    ) -> None:
        if snapshot_every is not None and (type(snapshot_every) is not int or snapshot_every < 1):
            raise UsageError(f"snapshot_every must be a positive number of steps, not {snapshot_every!r}")
        if "ordered_reduction" in items:
            raise UsageError(
                "State no longer has the option ordered_reduction",
                hint="remove it; State keeps DDP's own all-reduce or your communication hook, and resumes exactly",
            )
        for name in items:
            _check_name(name)
        if isinstance(skip_restore_check, str) or not set(skip_restore_check) <= items.keys():
            raise UsageError(
                f"skip_restore_check must be a list of the names of declared items, not {skip_restore_check!r}",
                hint=f"the declared items are: {', '.join(items)}",
            )
        runner = _Runner(Items(items), snapshot_every or 0, on_resize, skip_restore_check)
        object.__setattr__(self, "_runner", runner)

    def loop(self, iterable: Iterable[T], *, replay: bool = False) -> Loop[T]:
        """Iterate over ``iterable``, continuing at the saved position after a restart. Calls may be nested.

        The state is restored when the loop starts, not when ``State`` is created. All ranks must run the same
        iterations. To number the items, declare a counter: ``enumerate(state.loop(x))`` would count from zero again
        after a restart.

        Args:
            iterable: The epochs, steps or batches.
            replay: Whether a resume loads and discards the consumed batches of a ``DataLoader``, instead of skipping
                their indices. This is slow, but reproduces a random generator that the dataset keeps in each worker.

        Raises:
            StateError: After the first step, if an item cannot be serialized. The message names it. After a
                restart, if an item has not loaded its saved tensors.
            UsageError: In ring mode, where :meth:`Ring.steps` is the training loop.
        """
        if self._runner.in_ring_mode:
            raise UsageError(
                "state.loop() is not available in ring mode",
                hint="iterate over ring.steps(...) inside `with reknit.join(state) as ring:`; to use state.loop(), "
                "remove reknit.join and --ring",
            )
        return Loop(iterable, functools.partial(self._runner.run, replay=replay))

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """The plain values, so that ring mode notices a change in them if a dataset refers to the ``State``."""
        return self._runner.items.plain_values()

    def __getattr__(self, name: str) -> Any:
        """Return the declared item with this name."""
        if name != "_runner" and name in self._runner.items.values:
            return self._runner.items.values[name]
        raise AttributeError(f"State has no item {name!r}")

    def __setattr__(self, name: str, value: Any) -> None:
        """Replace a declared item, or add a new one.

        Raises:
            UsageError: If an object with ``state_dict()`` or a random generator is first assigned inside a loop, or
                if it is assigned or replaced after :meth:`Ring.steps` was called.
        """
        _check_name(name)
        self._runner.items.assign(name, value, in_loop=self._runner.open_loops > 0)
        if isinstance(value, nn.Module):
            self._runner.items.reject_fsdp1()
            self._runner.hooks.register(ddp_models(self._runner.items))


class Loop(Generic[T]):
    """The result of :meth:`State.loop`. It has the length of its iterable, for progress bars."""

    def __init__(self, iterable: Iterable[T], run: Callable[[Iterable[T]], Iterator[T]]) -> None:
        self._iterable, self._run = iterable, run

    def __iter__(self) -> Iterator[T]:
        """Start the loop, at the saved position if there is one."""
        return self._run(self._iterable)

    def __len__(self) -> int:
        """Return the length of the whole iterable, including items that a resumed loop skips."""
        return len(self._iterable)  # type: ignore[arg-type]


class _Runner:
    """Runs ``state.loop()`` with snapshots under ``reknit run``, and as an ordinary loop otherwise."""

    _attached = False  # Whether any State of this process has contacted the agent.

    def __init__(
        self,
        items: Items,
        snapshot_every: int,
        on_resize: Callable[[int, int], object] | None,
        unchecked: Collection[str],
    ) -> None:
        items.reject_fsdp1()
        self.items, self.unchecked = items, set(unchecked)
        self.open_loops = 0
        self._snapshot_every, self._on_resize = snapshot_every, on_resize
        self._loops: Loops | None = None
        self._checked = False
        self._agent = agent_channel.to_agent()
        mode = from_env(WORKER, WorkerContext).mode if os.environ.get(WORKER) else None
        self.in_ring_mode = mode == "ring"
        if self._agent is None and mode == "restart":
            report(
                "warning: State saves nothing in this process. It works in restart mode, in the Python process that "
                "`reknit run` starts, and not in a child process or with --no-python."
            )
        self.hooks = OrderedHooks("ring", compress=False)
        if self._agent is not None:
            context = from_env(WORKER, WorkerContext)
            self.hooks = OrderedHooks(context.reduction, compress=context.gradient_dtype == "bf16")
        self.hooks.register(ddp_models(items))

    def restart_options(self) -> list[str]:
        """Return the names of the options that the script has set, all of which belong to restart mode."""
        is_set = {
            "snapshot_every": self._snapshot_every,
            "on_resize": self._on_resize,
            "skip_restore_check": self.unchecked,
        }
        return [name for name, value in is_set.items() if value]

    def run(self, iterable: Iterable[T], *, replay: bool) -> Iterator[T]:
        if not self.open_loops:
            self.items.reject_fsdp1()  # The script may have wrapped layers since it declared their model.
        return self._counting(
            self._run_unchanged(iterable)
            if self._agent is None
            else self._attach(self._agent).run(iterable, replay=replay)
        )

    @property
    def saves(self) -> bool:
        """Whether this process is a rank of ``reknit run`` in restart mode."""
        return self._agent is not None

    @property
    def has_started(self) -> bool:
        """Whether a loop has looked for a saved state."""
        return self._loops is not None

    def trainer_loops(self) -> TrainerLoops:
        from .loops.trainer_loops import TrainerLoops  # noqa: PLC0415

        assert self._agent is not None
        if self.has_started:
            raise UsageError(
                "a State can save only one call of a Trainer, and cannot also be used for state.loop()",
                hint="run each stage of training as a separate job",
            )
        return TrainerLoops(self._attach(self._agent))

    def _counting(self, loop: Iterator[T]) -> Iterator[T]:
        self.open_loops += 1
        try:
            yield from loop
        finally:
            self.open_loops -= 1

    def _attach(self, agent: socket.socket) -> Loops:
        if self._loops is None:
            if _Runner._attached:
                raise UsageError("a process can use only one State", hint="declare all items in the first one")
            _Runner._attached = True
            # Scripts that run without reknit's launcher should not pay for these imports.
            from .coordinator import Coordinator  # noqa: PLC0415
            from .loops.nested_loops import Loops  # noqa: PLC0415

            coordinator = Coordinator(self.items, agent, snapshot_every=self._snapshot_every, hooks=self.hooks)
            self._loops = Loops(self.items, coordinator, self._on_resize, self.unchecked)
        return self._loops

    def _run_unchanged(self, iterable: Iterable[T]) -> Iterator[T]:
        for item in iterable:
            yield item
            if not self._checked and not self.items.has_unreduced_gradients():
                self._checked = True
                # The script should fail in the same way under every launcher.
                capture(self.items, self.items.values)


def items_for_ring(state: State) -> Items:
    """Dedicate a ``State`` to ring mode, and return its items.

    Raises:
        UsageError: If the argument is not a ``State``, or if it has options of restart mode.
    """
    if not isinstance(state, State):
        raise UsageError(
            f"reknit.join expects a reknit.State, not a {type(state).__name__}",
            hint="write reknit.join(reknit.State(model=model, optimizer=optimizer))",
        )
    runner = state._runner  # noqa: SLF001 - A public attribute would take a name away from the items.
    if options := runner.restart_options():
        raise UsageError(
            f"these options of State have no meaning in ring mode: {', '.join(options)}", hint="remove them"
        )
    if runner.items.engines():
        raise UsageError("ring mode cannot train a DeepSpeed engine", hint="use restart mode and state.loop()")
    runner.in_ring_mode = True
    return runner.items


class TrainerHandle:
    """Gives the integration of a framework access to a ``State``.

    Args:
        state: The script's further items and options, if it has any.
        caller: The name of the public function, for error messages.

    Raises:
        UsageError: If the argument is not a ``State``, or in ring mode.
    """

    def __init__(self, state: State | None, caller: str) -> None:
        if not isinstance(state, State | None):
            raise UsageError(
                f"the second argument of {caller} must be a reknit.State, not a {type(state).__name__}",
                hint=f"write {caller}(trainer), or {caller}(trainer, reknit.State(average=average))",
            )
        self._state = State() if state is None else state
        self._runner = self._state._runner  # noqa: SLF001 - A public attribute would take a name away from the items.
        self._caller = caller
        self._own_names: set[str] = set()
        if self._runner.in_ring_mode:
            raise UsageError(f"{caller} is not available in ring mode", hint="remove --ring")
        self.saves = self._runner.saves
        """Whether the ``State`` is saved. If not, the integration must leave the framework's objects unchanged."""

    def start(self, **items: Any) -> TrainerLoops:
        """Add the framework's objects to the ``State``, and look for a saved state. This is collective.

        Raises:
            UsageError: If the script has declared one of the names itself, or if the ``State`` has been used before.
        """
        if not self._runner.has_started:
            self.declare(**items)
        return self._runner.trainer_loops()

    def declare(self, **items: Any) -> None:
        """Add or replace objects of the framework, which may happen after :meth:`start` but before the first step.

        Raises:
            UsageError: If the script has declared one of the names itself.
        """
        if taken := (items.keys() - self._own_names) & self._runner.items.values.keys():
            raise UsageError(
                f"{self._caller} declares {', '.join(sorted(taken))} itself",
                hint="remove these items from the State, or rename them if they are other objects",
            )
        self._own_names.update(items)
        for name, item in items.items():
            setattr(self._state, name, item)

    def skip_restore_check(self, name: str) -> None:
        """Exempt an item of the framework from being read back after a restore."""
        self._runner.unchecked.add(name)


def _check_name(name: str) -> None:
    if hasattr(State, name):
        raise UsageError(f"{name!r} cannot be the name of an item, because State has an attribute of that name")
