"""Runs a Trainer's callbacks in a ring, as if one process were the main process throughout."""

from __future__ import annotations

import collections
import dataclasses
import numbers
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from transformers import TrainerCallback, TrainerControl

from reknit._compat.torch_internals import next_hook_id
from reknit._utils.assignment import assigned
from reknit.worker.device.generators import preserve_rng
from reknit.worker.integrations import ring_role
from reknit.worker.integrations.transformers import _compat
from reknit.worker.integrations.transformers.items import script_callbacks
from reknit.worker.process.failure import Left
from reknit.worker.process.metrics import log_scalars
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.state.attributes.classification import Section
from reknit.worker.trainer.driver import Decisions
from reknit.worker.trainer.effects.rules import LOGS
from reknit.worker.trainer.roles.stored_guards import StoredGuards
from reknit.worker.trainer.trainer_ring import TrainerRing

from .additions import Additions
from .output import RingOutput

# After these events, all workers take the `TrainerControl` and the attributes of the main process.
_DECIDING_EVENTS = ("on_step_end", "on_epoch_end", "on_log", "on_evaluate", "on_save")
# These are decisions too if the script acts in them, so that a successor can take its place.
_SCRIPT_EVENTS = ("on_epoch_begin", "on_step_begin", "on_pre_optimizer_step", "on_optimizer_step")
# All workers reach these events, each at most once in a step.
_PERIODS = ("on_epoch_begin", "on_step_begin", "on_step_end", "on_epoch_end")
_REPEATED_EVENTS: dict[str, Section] = {"on_train_begin": "setup", "on_epoch_begin": "training"}
_SLOW_SECONDS = 1.0
_SLOW_REPETITIONS = 2


class RingCallbacks:
    """The events of one training, from ``on_train_begin`` on.

    Args:
        on_succession: Called when this worker has succeeded the main process.

    Attributes:
        is_resuming: Whether the Trainer repeats events that the peers have already passed.
    """

    def __init__(
        self,
        trainer: Any,
        ring: TrainerRing,
        decisions: Decisions,
        additions: Additions,
        *,
        output: RingOutput,
        on_succession: Callable[[], None],
    ) -> None:
        self.is_resuming = False
        self._trainer = trainer
        self._ring = ring
        self._decisions = decisions
        self._additions = additions
        self._on_succession = on_succession
        self._output = output
        self._deciding_events = _deciding_events(trainer)
        self._slow_runs = collections.Counter[str]()  # In a row, for each kind of decision.
        self._is_in_slot = False
        self._guards = StoredGuards({"trainer": trainer, **script_callbacks(trainer)})

    def run(
        self, event: str, call: Callable[[], Any], control: Any, details: Mapping[str, Any]
    ) -> Any:
        """Run an event's callbacks with ``call``, and return the ``TrainerControl``."""
        state = self._trainer.state
        if self._is_in_slot and event == "on_log":
            self._additions.slot_logs.logs.append(details["logs"])
            return control
        if self._decisions.is_local:
            return call()
        self._ring.loop.allow_long_pause()
        if event not in self._deciding_events or self.is_resuming:
            with self._decisions.local():
                control = call()
            if event == "on_train_begin":
                self._additions.attributes.poll("setup")
                self._ring.loop.end_setup()
            return control

        if event in _PERIODS:
            self._decisions.start_period(f"{state.global_step}/{event}")
        if event == "on_step_end":
            self._output.check()
        if event == "on_evaluate":
            self.adopt_metrics("metrics", details["metrics"])
        is_first_log = event == "on_log" and len(state.log_history) == 1
        is_first_report = is_first_log or (event == "on_step_end" and state.global_step == 1)
        control = self.decide(event, call, control, is_first_report=is_first_report)
        if event == "on_step_end":
            self._additions.sharing.start_period()
        if event == "on_log":
            log_scalars(details["logs"])
        return control

    def decide(
        self, kind: str, call: Callable[[], Any], control: Any, *, is_first_report: bool = False
    ) -> Any:
        """Run callbacks on the main process and then on the others, which adopt its results.

        If the main process dies in them, they have thus not run yet on its successor.
        """
        attributes, sharing = self._additions.attributes, self._additions.sharing
        has_run = has_decided = False

        def run() -> None:
            nonlocal control, has_run
            has_run = True
            started = time.monotonic()
            with self._decisions.local():
                control = call() or control
            is_slow = time.monotonic() - started > _SLOW_SECONDS
            self._slow_runs[kind] = self._slow_runs[kind] + 1 if is_slow else 0
            is_thorough = self._trainer.state.global_step.bit_count() <= 1
            attributes.poll("first report" if is_first_report else "training", thorough=is_thorough)

        def decide() -> dict[str, Any]:
            nonlocal has_decided
            has_decided = True
            if has_run:  # The callbacks have acted as on any other worker, and cannot be undone.
                sharing.missing.add(("callbacks", kind))
            self.take_role()
            run()
            # A callback may stop the training because of SIGTERM, which must not end the others'.
            flags = {} if self._ring.is_leaving else dataclasses.asdict(control)
            return {"control": flags, "attributes": sharing.export(), "true": self._guards.true}

        # Waiting would double the time of callbacks that are slow on every worker.
        if self._slow_runs[kind] >= _SLOW_REPETITIONS and not self._ring.is_main_process:
            run()
        decision = self._decisions.follow_main(kind, decide)
        if not has_decided:
            if not has_run:
                run()
            sharing.adopt(decision.get("attributes", b""))
            self._guards.compare(decision.get("true", ()))
        vars(control).update(decision.get("control", {}))
        return control

    def take_role(self) -> None:
        """Follow the ring's choice of the main process."""
        trainer = self._trainer
        was_main = trainer.state.is_world_process_zero
        ring_role.set_main_process(trainer, is_main=self._ring.is_main_process)
        if self._ring.is_main_process:
            self._additions.sharing.require_all()
        if was_main or not self._ring.is_main_process:
            return
        step = trainer.state.global_step
        print_notice(f"{self._ring.context.worker} is the Trainer's main process after step {step}")
        self._guards.check_successor()
        self._on_succession()

        # Callbacks open their logs and progress bars at the start, and only on the main process.
        handler = trainer.callback_handler
        with (
            self._decisions.local(),
            preserve_rng(),
            self._ring.loop.undoing_changes(),
        ):
            _compat.reset_trackers(trainer)
            self._additions.attributes.reset_flags()
            next_hook = next_hook_id()
            for event, section in _REPEATED_EVENTS.items():
                handler.call_event(event, trainer.args, trainer.state, TrainerControl())
                self._additions.attributes.poll(section)
            if self._additions.hooks.has_hook_since(next_hook):
                reason = "a callback has registered its hooks twice, so this worker restarts"
                print_notice(reason)
                raise Left(reason, os.EX_TEMPFAIL)

    def adopt_metrics(self, kind: str, metrics: dict[str, Any]) -> None:
        """Replace the results of an evaluation with those of the main process."""
        numeric = {k: float(v) for k, v in metrics.items() if isinstance(v, numbers.Real)}
        for name, value in self._decisions.follow_main(kind, lambda: numeric).items():
            if metrics.get(name) != value:  # An equal integer keeps its type.
                metrics[name] = value

    @contextmanager
    def deferring_logs(self) -> Iterator[None]:
        """Turn a slot's calls of ``log()`` into a part of its effect."""
        history = self._trainer.state.log_history
        length = len(history)
        with assigned(self, "_is_in_slot", True):
            yield
        self._additions.slot_logs.history += history[length:]
        del history[length:]

    def emit_slot_logs(self) -> None:
        """Pass the logs of all slots to the callbacks, once the effects have been combined."""
        trainer = self._trainer
        deferred = self._additions.slot_logs
        if not deferred.logs:
            return
        is_first_report = not trainer.state.log_history
        trainer.state.log_history += deferred.history
        all_logs = deferred.logs
        deferred.history, deferred.logs = [], []
        self._additions.attributes.poll("slots", roots=[LOGS])

        def call() -> None:
            for logs in all_logs:
                trainer.callback_handler.on_log(trainer.args, trainer.state, trainer.control, logs)
                log_scalars(logs)

        self.decide("slot logs", call, trainer.control, is_first_report=is_first_report)


def _deciding_events(trainer: Any) -> set[str]:
    def is_overridden(event: str) -> bool:
        default = getattr(TrainerCallback, event)
        callbacks = script_callbacks(trainer).values()
        return any(getattr(type(callback), event, default) is not default for callback in callbacks)

    events = {*_DECIDING_EVENTS, *filter(is_overridden, _SCRIPT_EVENTS)}
    if is_overridden("on_train_begin"):  # Its results travel with the first decision.
        events.add("on_epoch_begin")
    return events
