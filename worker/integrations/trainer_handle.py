"""The access of a framework's Trainer to a ``State`` in restart mode."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from reknit._utils.errors import UsageError
from reknit.worker.api import State, ensure_process_loops
from reknit.worker.process.current_session import is_ring_worker, restart_mode_hint
from reknit.worker.state.loaders import Resizable, check_argument

if TYPE_CHECKING:
    from reknit.worker.restart.loops.trainer_loops import TrainerLoops
    from reknit.worker.restart.resizing import BatchPlanner


class TrainerHandle:
    """Gives the integration of a framework access to a ``State``.

    If ``saves`` is true, all ranks perform these calls for each training. Otherwise, they must not
    use :meth:`prepare`, :attr:`batch_planner` or :meth:`start`, which need the agent.

    1. :meth:`prepare`, before any use of :attr:`batch_planner`.
    2. :meth:`start`, which returns the object that receives the Trainer's epochs and steps.
    3. ``close()`` on that object, which also removes the framework's items from the ``State``.

    Args:
        state: The script's further items and options, if it has any.
        caller: The name of the public function, for error messages.
        resizable: The declaration for the training loader. See :meth:`State.loop`.

    Raises:
        UsageError: If the argument is not a ``State``, or in ring mode.
    """

    def __init__(self, state: State | None, caller: str, *, resizable: Resizable = False) -> None:
        check_argument(resizable)
        self.resizable = resizable
        if not isinstance(state, State | None):
            raise UsageError(
                f"the second argument of {caller} must be a reknit.State, not a "
                f"{type(state).__name__}",
                hint=(
                    f"write {caller}(trainer), or {caller}(trainer, reknit.State(average=average))"
                ),
            )
        self._state = State() if state is None else state
        self._runner = self._state._runner  # noqa: SLF001
        self._caller = caller
        if self._runner.in_ring_mode:
            raise UsageError(
                f"{caller} is not available in ring mode, except for the Trainer of transformers",
                hint=restart_mode_hint() if is_ring_worker() else "remove --ring",
            )
        self._runner.check_can_save()
        self.saves = self._runner.saves
        """Whether the ``State`` is saved.

        If not, the integration must leave the framework's objects unchanged.
        """

    @property
    def declared_items(self) -> Mapping[str, Any]:
        """A live view of the items that the script and the framework have declared."""
        return self._runner.items.values

    def prepare(self) -> bool:
        """Read the saved batch plan, and return whether :meth:`start` will find a state.

        This is collective.
        """
        return ensure_process_loops().session.prepare_trainer()

    @property
    def batch_planner(self) -> BatchPlanner:
        """The object that keeps the global batch.

        Call :meth:`prepare` first. Otherwise this access may run a collective.
        """
        return ensure_process_loops().session.batch_planner

    def start(self, **items: Any) -> TrainerLoops:
        """Add the framework's objects to the ``State``, and look for a saved state.

        This is collective.

        Raises:
            UsageError: If the script has declared one of the names itself, or if another training
                is running.
        """
        from reknit.worker.restart.loops.trainer_loops import TrainerLoops  # noqa: PLC0415

        self.declare(**items)
        runner = self._runner
        runner.items.start_training()
        loops = ensure_process_loops()
        loops.start_training(runner.items, runner.options)
        return TrainerLoops(loops, on_close=runner.remove_trainer_items, resizable=self.resizable)

    def declare(self, **items: Any) -> None:
        """Add or replace objects of the framework. This is possible until the first step.

        Raises:
            UsageError: If the script has declared one of the names itself.
        """
        script_names = self._runner.items.declared.keys() - self._runner.trainer_names
        if taken := items.keys() & script_names:
            raise UsageError(
                f"{self._caller} declares {', '.join(sorted(taken))} itself",
                hint="remove these items from the State, or rename them if they are other objects",
            )
        self._runner.trainer_names.update(items)
        for name, item in items.items():
            setattr(self._state, name, item)

    def skip_restore_check(self, *names: str) -> None:
        """Exempt items of the framework from being read back after a restore."""
        self._runner.options.skip_restore_check.update(names)
