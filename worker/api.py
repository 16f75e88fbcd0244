"""``reknit.State`` and ``reknit.join``, which hand a script's state to one of the two modes.

Each ``State`` has a `_Runner`, which holds its items and options. The code of a mode is imported at
its first use, because a script runs in one mode at most.

The step counter and the snapshots belong to the process, so all runners share them. Only one
training can run at a time, and nothing here is thread-safe.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from reknit._utils.errors import UsageError
from reknit.checkpoint.storage import CHECKPOINT_FAULT_HINT
from reknit.config.child_process_env import find_worker_context
from reknit.worker.process import agent_channel

from .state.items.capture import capture
from .state.items.items import DEFAULT_MAX_TRAININGS, Items, Options
from .state.loaders import Resizable, check_declaration

if TYPE_CHECKING:
    from .restart.loops.nested_loops import Loops
    from .ring.script.api import Ring
    from .ring.script.session import RingSession

T = TypeVar("T")


class State:
    """The training state, which survives failures.

    In restart mode, the state is saved to memory between steps, and :meth:`loop` continues from
    there after a restart. With the same world size, the result is bitwise identical to a run
    without failures. Under ``python`` or ``torchrun``, nothing is saved and the script computes the
    same result.

    Each item becomes an attribute. An item is an object with ``state_dict()`` and
    ``load_state_dict()``, a random generator, an ``Accelerator``, or a plain value (a number,
    string, tensor, array, or a container of these). Items may differ between ranks. The global
    random generators and the loop positions are saved automatically.

    Each outermost loop, and each call of a Trainer, is a *training*. A script may run several
    trainings, with the same ``State`` or with new ones. A restart skips the finished trainings, and
    restores the final state of each.

    In ring mode, pass the ``State`` to :func:`reknit.join`, without options. It is then sent to
    joining workers and saved in checkpoints, and must be equal on all workers. Random generators
    are reseeded for each micro-batch instead of being saved.

    Args:
        snapshot_every: Steps between two snapshots. By default, snapshots take about 1.5 % of the
            time.
        on_resize: Called as ``on_resize(old_world_size, new_world_size)`` after resuming with a
            different world size.
        skip_restore_check: The names of items that must not be read back after a restore, for
            example because their ``state_dict()`` has side effects or their ``load_state_dict()``
            ignores some tensors on purpose.
        max_trainings: The highest number of trainings in the script. Each of them keeps one
            checkpoint. The default is 32.
        replicas_may_differ: Whether the weights of a DDP model differ between ranks on purpose, as
            in local SGD. Otherwise the job fails if they start to differ, and a rollback does not
            help.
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

    # A public attribute would take a name away from the items, so the other code in this module
    # accesses the private one.
    __slots__ = ("_runner",)
    _runner: _Runner

    def __init__(
        self,
        *,
        snapshot_every: int | None = None,
        on_resize: Callable[[int, int], object] | None = None,
        skip_restore_check: Collection[str] = (),
        max_trainings: int = DEFAULT_MAX_TRAININGS,
        replicas_may_differ: bool = False,
        **items: Any,
    ) -> None:
        for name in items:
            _check_name(name)
        if isinstance(skip_restore_check, str) or not set(skip_restore_check) <= items.keys():
            raise UsageError(
                "skip_restore_check must be a list of the names of declared items, not "
                f"{skip_restore_check!r}",
                hint=f"the declared items are: {', '.join(items)}",
            )

        options = Options(
            snapshot_every, on_resize, set(skip_restore_check), max_trainings, replicas_may_differ
        )
        runner = _Runner(Items(items), options)
        object.__setattr__(self, "_runner", runner)

    def loop(
        self, iterable: Iterable[T], *, replay: bool = False, resizable: Resizable = False
    ) -> Loop[T]:
        """Iterate over ``iterable``, continuing at the saved position after a restart.

        Calls may be nested.

        The state is restored when the loop starts, not when ``State`` is created. All ranks must
        run the same iterations. To number the items, declare a counter:
        ``enumerate(state.loop(x))`` would count from zero again after a restart.

        Args:
            iterable: The epochs, steps or batches.
            replay: Whether a resume loads and discards the consumed batches of a ``DataLoader``,
                instead of skipping their indices. This is slow, but reproduces a random generator
                that the dataset keeps in each worker.
            resizable: How a stream continues at another world size. ``True`` declares that its
                ``state_dict()`` is equal on all ranks and valid at any size. ``"approximate"``
                accepts repeated or missed samples. By default, the job keeps its size until the
                epoch ends. A range and a ``DataLoader`` with a ``DistributedSampler`` need no
                declaration. All ranks must pass the same value.

        Raises:
            StateError: After the first step, if an item cannot be serialized. The message names it.
                After a restart, if an item has not loaded its saved tensors.
            UsageError: In ring mode, where :meth:`Ring.steps` is the training loop. With
                ``resizable=True``, if the iterable has no ``state_dict()``, or if the result
                differs between the ranks.
        """
        if self._runner.in_ring_mode:
            raise UsageError(
                "state.loop() is not available in ring mode",
                hint=(
                    "iterate over ring.steps(...) inside `with reknit.join(state) as ring:`; to "
                    "use state.loop(), remove reknit.join and --ring"
                ),
            )
        check_declaration(iterable, resizable)
        run = functools.partial(self._runner.run, replay=replay, resizable=resizable)
        return Loop(iterable, run)

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """The plain values among the items.

        Ring mode inspects the ``__dict__`` of the objects that a dataset refers to, to detect
        changes. Without this property, ``__slots__`` would hide the values.
        """
        return self._runner.items.plain_values()

    def __getattr__(self, name: str) -> Any:
        """Return the declared item with this name."""
        # `copy` and `pickle` create an instance without `_runner`, whose lookup must not recurse.
        if name != "_runner" and name in self._runner.items.declared:
            return self._runner.items.declared[name]
        raise AttributeError(f"State has no item {name!r}")

    def __setattr__(self, name: str, value: Any) -> None:
        """Replace a declared item, or add a new one.

        Raises:
            UsageError: If an object with ``state_dict()`` or a random generator is first assigned
                inside a loop, or if it is assigned or replaced after :meth:`Ring.steps` was called.
        """
        _check_name(name)
        self._runner.items.assign(name, value, in_loop=self._runner.open_loops > 0)


class Loop(Generic[T]):
    """The result of :meth:`State.loop`. It has the length of its iterable, for progress bars."""

    def __init__(self, iterable: Iterable[T], run: Callable[[Iterable[T]], Iterator[T]]) -> None:
        self._iterable = iterable
        self._run = run

    def __iter__(self) -> Iterator[T]:
        """Start the loop, at the saved position if there is one."""
        return self._run(self._iterable)

    def __len__(self) -> int:
        """Return the length of the whole iterable, including items that a resumed loop skips."""
        return len(self._iterable)  # type: ignore[arg-type]


class _Runner:
    """Runs ``state.loop()`` in the way that the process was launched.

    * In restart mode, the process has a socket to its node's agent. :attr:`saves` is true, and the
      loops take snapshots.
    * Under ``python`` or ``torchrun``, the loops only iterate.
    * In a child of a rank, a loop is an error. The constructor is not, because a spawned process
      imports the script again.
    * In ring mode, ``in_ring_mode`` is true, and callers must not start a loop.
    """

    def __init__(self, items: Items, options: Options) -> None:
        items.reject_fsdp1()
        self.items = items
        self.options = options
        # The nesting depth of the running loops of this `State`.
        self.open_loops = 0
        # The items that a Trainer has declared for the current training.
        self.trainer_names: set[str] = set()
        self._has_checked_serialization = False
        self.saves = agent_channel.to_agent() is not None

        self._context = find_worker_context()
        self.in_ring_mode = self._context is not None and self._context.mode == "ring"

    def run(self, iterable: Iterable[T], *, replay: bool, resizable: Resizable) -> Iterator[T]:
        """Return the iterator of a loop. Nothing is restored until its first item is requested."""
        if not self.open_loops:
            self.check_can_save()
            self.items.start_training(saves=self.saves)
        return self._iterate(iterable, replay=replay, resizable=resizable)

    def check_can_save(self) -> None:
        """Raise `UsageError` if a job in restart mode would train without saving its state."""
        if self._context is None or self.in_ring_mode:
            return
        if self._context.checkpoint_fault:
            raise UsageError(self._context.checkpoint_fault, hint=CHECKPOINT_FAULT_HINT)
        if not self.saves:
            raise UsageError(
                "State cannot save in this process, because `reknit run` did not start it directly",
                hint="pass the training script itself to `reknit run`, without --no-python, "
                "PYTHON_EXEC or a child process; a shell script can prepare the environment and "
                "then call `reknit run`",
            )

    def remove_trainer_items(self) -> None:
        while self.trainer_names:
            self.items.remove(self.trainer_names.pop())

    def _iterate(self, iterable: Iterable[T], *, replay: bool, resizable: Resizable) -> Iterator[T]:
        self.open_loops += 1
        try:
            if self.saves:
                yield from self._run_saving(iterable, replay=replay, resizable=resizable)
            else:
                yield from self._run_unchanged(iterable)
        finally:
            self.open_loops -= 1

    def _run_saving(
        self, iterable: Iterable[T], *, replay: bool, resizable: Resizable
    ) -> Iterator[T]:
        """Run a loop with snapshots. An outermost loop also starts and ends a training."""
        loops = ensure_process_loops()
        if loops.is_looping_over(self.items):
            yield from loops.run(iterable, replay=replay, resizable=resizable)
            return
        loops.start_training(self.items, self.options, iterable)
        try:
            yield from loops.run(iterable, replay=replay, resizable=resizable)
        finally:
            loops.end_training()

    def _run_unchanged(self, iterable: Iterable[T]) -> Iterator[T]:
        """Run a loop without saving, but check once that the items can be serialized."""
        for item in iterable:
            yield item
            if not self._has_checked_serialization and not self.items.has_unreduced_gradients():
                self._has_checked_serialization = True
                # The script should fail in the same way under every launcher.
                capture(self.items, self.items.values)


_loops: Loops | None = None


def ensure_process_loops() -> Loops:
    """Return the loops that all ``State``s of this rank share.

    The first call creates them, and is collective.
    """
    from .restart.loops.nested_loops import Loops  # noqa: PLC0415
    from .restart.session import Session  # noqa: PLC0415

    global _loops  # noqa: PLW0603
    if _loops is None:
        agent = agent_channel.to_agent()
        assert agent is not None
        _loops = Loops(Session(agent))
    return _loops


def join(state: State | None = None) -> Ring:
    """Join the job of ``reknit run --ring``. Without a launcher, train as a single worker.

    Args:
        state: The training state. The gradients of all its module parameters that require one are
            reduced. Objects that are created after joining can be assigned to it until
            :meth:`Ring.steps` is called. A script that does not train may omit it.

    Raises:
        StateError: If this process has already joined.
        UsageError: If ``reknit run`` has no ``--ring`` flag.
            Also raised in a child process of ``multiprocessing`` that is importing the script.
        UnsupportedInRingMode: If the script has already finished a training. A run has only one.
        ControlPlaneUnreachable: If the broker does not respond within ten minutes.

    Example::

        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for step in ring.steps(dataset, micro_batch=32):
                for x, y in step:
                    step.backward(F.cross_entropy(model(x), y))
                optimizer.step()
    """
    from .ring.script.api import Ring  # noqa: PLC0415

    return Ring(open_ring_session(state))


def open_ring_session(state: State | None) -> RingSession:
    """Connect this process to its job in ring mode. `join` describes the errors."""
    from .ring.script import session  # noqa: PLC0415

    context = session.check_join()
    return session.open_session(context, None if state is None else _enter_ring_mode(state))


def _enter_ring_mode(state: State) -> Items:
    """Dedicate a ``State`` to ring mode, and return its items.

    Raises:
        UsageError: If the argument is not a ``State``, or if it has options of restart mode.
    """
    if not isinstance(state, State):
        raise UsageError(
            f"reknit.join expects a reknit.State, not a {type(state).__name__}",
            hint="write reknit.join(reknit.State(model=model, optimizer=optimizer))",
        )
    runner = state._runner  # noqa: SLF001
    if options := runner.options.changed():
        raise UsageError(
            f"these options of State have no meaning in ring mode: {', '.join(options)}",
            hint="remove them",
        )
    if runner.items.engines():
        raise UsageError(
            "ring mode cannot train a DeepSpeed engine", hint="use restart mode and state.loop()"
        )
    runner.in_ring_mode = True
    return runner.items


def _check_name(name: str) -> None:
    if hasattr(State, name):
        raise UsageError(
            f"{name!r} cannot be the name of an item, because State has an attribute of that name"
        )
