"""The item for what the script adds to a Trainer in a ring: callbacks, modules and attributes."""

from __future__ import annotations

import dataclasses
import os
import types
from collections.abc import Iterable, Mapping
from typing import Any, Literal, NoReturn

from torch import nn
from transformers import TrainerState

from reknit._compat.torch_internals import own_buffers
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import RunContext
from reknit.config.value_types import split_list
from reknit.worker.integrations.transformers import _compat
from reknit.worker.integrations.transformers.items import (
    CallbackStates,
    attribute_roots,
    module_owners,
    script_callbacks,
)
from reknit.worker.process.fields import fields
from reknit.worker.process.script_misuse import warn_once
from reknit.worker.state.attributes.descriptions import Place
from reknit.worker.state.attributes.hooks import ChangedHooks
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.modules import is_module
from reknit.worker.state.attributes.owners import Root, find_owners, is_helper
from reknit.worker.state.items.frameworks import unwrap_optimizer
from reknit.worker.state.items.held_modules import HeldModules
from reknit.worker.trainer.effects.rules import BUFFERS, LOGS
from reknit.worker.trainer.effects.sharing import SharedAttributes
from reknit.worker.trainer.effects.slots import SlotEffects


class Additions:
    """The output directory, and the state of the objects around the Trainer.

    A callback may create its objects only in ``on_train_begin``, which follows the join. Until
    `start`, this item therefore only holds the state that it has received.

    Args:
        declared: The objects that other items save.

    Attributes:
        stage: Where the Trainer was when the state was captured.
        finished_with: The ``max_steps`` of a finished training. Another value continues it.
        slot_logs: The ``history`` and the ``logs`` of the calls of ``log()`` in this step's slots.
    """

    def __init__(self, trainer: Any, declared: Iterable[object], context: RunContext) -> None:
        self.stage: Literal["new", "between steps", "inside step"] = "new"
        self.finished_with: int | None = None
        self.slot_logs = types.SimpleNamespace(history=[], logs=[])
        self._trainer = trainer
        self._context = context
        self._items: dict[str, Any] = {}
        self._received: dict[str, Any] = {}
        self._received_callbacks: list[str] = []
        self._received_hooks: dict[str, int] = {}
        self._initial_callbacks = script_callbacks(trainer).keys()

        roots = attribute_roots(trainer)
        data_roots = [name for name, root in roots.items() if root.is_data]
        declared = list(declared)
        buffers = {
            path: own_buffers(owner.value)
            for owners in find_owners(roots, declared).values()
            for path, owner in owners.items()
            if is_module(owner.value) and own_buffers(owner.value)
        }
        standard_fields = {field.name for field in dataclasses.fields(TrainerState)}
        roots |= {  # Other items save these, but the slots may change them too.
            "state": Root(trainer.state, standard_fields, is_saved=False),
            BUFFERS: Root(types.SimpleNamespace(**buffers), is_saved=False),
            LOGS: Root(self.slot_logs, is_saved=False),
        }
        self.attributes = ChangedAttributes(roots, declared, _refuse_loss, can_undo=True)
        self.hooks = ChangedHooks(self.attributes.modules, unwrap_optimizer(trainer.optimizer))
        flags = dict(flag.split("=") for flag in split_list(context.merge))
        rules = {LOGS: "append", **_compat.MERGE_RULES} | flags
        self.effects = SlotEffects(self.attributes, rules, data_roots, trainer.args.seed)
        self.sharing = SharedAttributes(self.attributes, self._modules_of_callbacks)

    def start(self, declared: Mapping[str, Any]) -> None:
        """Save and load the live objects from now on."""
        self._items = {
            "attributes": self.attributes,
            "callbacks": CallbackStates(self._trainer),
            "held_modules": HeldModules(
                module_owners(self._trainer),
                declared,
                warn,
                warn,
                is_saved_elsewhere=self.attributes.saves,
            ),
            "effects": self.effects,
            "sharing": self.sharing,
        }
        if lost := set(self._received_callbacks).difference(script_callbacks(self._trainer)):
            raise UsageError(
                f"the training has added the callback {min(lost)}, which this process lacks",
                hint="add that callback before train(), and enable it with an attribute",
            )
        self.hooks.start(self._received_hooks)
        for name in ("attributes", "effects"):  # The next micro-batches may depend on them.
            if name in self._received:
                self._items[name].load_state_dict(self._received[name])
        self._received = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without copying tensors."""
        items = self._received | {name: item.state_dict() for name, item in self._items.items()}
        added = script_callbacks(self._trainer).keys() - self._initial_callbacks
        return {
            "stage": self.stage,
            "finished_with": self.finished_with,
            "output_dir": os.fspath(self._trainer.args.output_dir),
            "explicit_run": self._context.explicit_run,
            "added_callbacks": sorted(added if self._items else self._received_callbacks),
            "changed_hooks": self.hooks.counts() if self._items else self._received_hooks,
            "items": items,
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the items that a state has. One of an earlier release lacks some."""
        self.stage = saved["stage"]
        self.finished_with = saved["finished_with"]
        # The script may derive the name from the time, so all workers use that of the state. After
        # an explicit resume, the worker that restores the state passes on its own name instead.
        if not self._context.is_explicitly_resumed(saved.get("explicit_run", "")):
            self._trainer.args.output_dir = saved["output_dir"]
        if not self._items:
            self._received = saved["items"]
            self._received_callbacks = saved.get("added_callbacks", [])
            self._received_hooks = saved.get("changed_hooks", {})
        for name, item in self._items.items():
            if name in saved["items"]:
                item.load_state_dict(saved["items"][name])

    def _modules_of_callbacks(self) -> dict[Place, nn.Module]:
        modules = {}
        for owner, callback in script_callbacks(self._trainer).items():
            for name, value in vars(callback).items():
                is_wrapper = not isinstance(value, nn.Module) and is_helper(value)
                for each in fields(value).values() if is_wrapper else [value]:
                    if is_module(each) and each is not self._trainer.model:
                        modules[owner, name] = each
        return modules


def warn(reason: str) -> None:
    """Print a warning once."""
    warn_once(reason, f"warning: {reason}")


def _refuse_loss(reason: str) -> NoReturn:
    raise UsageError(reason, hint="collect tensors, numbers or their containers instead")
