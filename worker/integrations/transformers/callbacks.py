"""Callbacks in a ring: who writes logs and shows a progress bar is known with the first step only, and may change."""

from __future__ import annotations

from typing import Any, Self

from transformers.trainer_callback import CallbackHandler, TrainerState


class RingCallbackHandler(CallbackHandler):  # type: ignore[misc]
    """Calls the callbacks; those that open something on the first process only are called again on the next one.

    A callback that asks for `state.is_world_process_zero` in `on_train_begin` makes a bar or a file there, and uses it
    later under the same condition.
    """

    asked: list[tuple[str, Any]]
    callbacks: list[Any]

    @classmethod
    def of(cls, other: CallbackHandler) -> Self:
        """The same callbacks."""
        handler = cls.__new__(cls)
        handler.__dict__.update(vars(other), asked=[])
        return handler

    def call_event(self, event: str, args: Any, state: Any, control: Any, **more: Any) -> Any:
        """Call it for all; for some events note who asks whether this is the first process."""
        if event not in {"on_train_begin", "on_epoch_begin"}:
            return super().call_event(event, args, state, control, **more)
        every, kind = self.callbacks, type(state)
        try:
            for callback in every:
                self.callbacks = [callback]
                state.__class__ = _Asked
                control = super().call_event(event, args, state, control, **more)
                if vars(state).pop("asked", False) and (event, callback) not in self.asked:
                    self.asked.append((event, callback))
        finally:
            self.callbacks, state.__class__ = every, kind
        return control

    def reopen(self, args: Any, state: TrainerState, control: Any) -> None:
        """This process is the first one now. What the callbacks have counted stays; what they lacked, they may make."""
        every = self.callbacks
        try:
            for event, callback in self.asked:
                before = {name: value for name, value in vars(callback).items() if value is not None}
                self.callbacks = [callback]
                super().call_event(event, args, state, control)
                vars(callback).update(before)
        finally:
            self.callbacks = every


class _Asked(TrainerState):  # type: ignore[misc]
    """Notes whether it is asked for the process's place."""

    def __getattribute__(self, name: str) -> Any:
        if name in {"is_world_process_zero", "is_local_process_zero"}:
            self.__dict__["asked"] = True
        return super().__getattribute__(name)
