"""Adapts Trainer callbacks to ring mode, where the main process is only known at the first step and can change."""

from __future__ import annotations

from typing import Any, Self

from transformers.trainer_callback import CallbackHandler, TrainerState


class RingCallbackHandler(CallbackHandler):  # type: ignore[misc]
    """A callback handler that repeats the setup of rank-dependent callbacks when a worker becomes the main process.

    A callback that checks `state.is_world_process_zero` in `on_train_begin` typically creates a progress bar or a file
    there, and uses it later under the same condition.
    """

    rank_dependent: list[tuple[str, Any]]
    callbacks: list[Any]

    @classmethod
    def of(cls, other: CallbackHandler) -> Self:
        """Create a handler with the same callbacks and attributes as `other`."""
        handler = cls.__new__(cls)
        handler.__dict__.update(vars(other), rank_dependent=[])
        return handler

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        """Call all callbacks. For setup events, record which ones check whether this is the main process."""
        if event not in {"on_train_begin", "on_epoch_begin"}:
            return super().call_event(event, args, state, control, **kwargs)
        callbacks_, kind = self.callbacks, type(state)
        try:
            for callback in callbacks_:
                self.callbacks = [callback]
                state.__class__ = _RankCheckRecorder
                control = super().call_event(event, args, state, control, **kwargs)
                if vars(state).pop("rank_dependent", False) and (event, callback) not in self.rank_dependent:
                    self.rank_dependent.append((event, callback))
        finally:
            self.callbacks, state.__class__ = callbacks_, kind
        return control

    def reopen(self, args: Any, state: TrainerState, control: Any) -> None:
        """Rerun the setup hooks of rank-dependent callbacks after this worker has become the main process.

        Callback attributes that are already set keep their values.
        """
        callbacks_ = self.callbacks
        try:
            for event, callback in self.rank_dependent:
                before = {name: value for name, value in vars(callback).items() if value is not None}
                self.callbacks = [callback]
                super().call_event(event, args, state, control)
                vars(callback).update(before)
        finally:
            self.callbacks = callbacks_


class _RankCheckRecorder(TrainerState):  # type: ignore[misc]
    """A `TrainerState` that records whether a callback reads the main-process flags."""

    def __getattribute__(self, name: str) -> Any:
        if name in {"is_world_process_zero", "is_local_process_zero"}:
            self.__dict__["rank_dependent"] = True
        return super().__getattribute__(name)
