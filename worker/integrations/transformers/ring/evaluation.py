"""Divides a Trainer's evaluations among the workers. See docs/design/integrations.md.

The Trainer's own loop runs on every worker. It iterates over placeholders, and its
``prediction_step`` returns the outputs of whichever worker has computed the batch.
"""

from __future__ import annotations

import copy
import functools
import itertools
import numbers
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from accelerate.utils import send_to_device
from torch import nn
from torch.utils.data import DataLoader
from transformers.trainer_pt_utils import find_batch_size

from reknit._utils.formatting import format_names
from reknit.worker.device.generators import preserve_rng
from reknit.worker.integrations.trainers import wrapped
from reknit.worker.integrations.transformers import _compat
from reknit.worker.process.script_misuse import warn_once
from reknit.worker.ring.between_steps import meet
from reknit.worker.ring.data.batches import Seeder, derive_seed
from reknit.worker.state.attributes.descriptions import Place, pack, unpack
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.variables import ScriptVariables, name_variables
from reknit.worker.state.items.items import accessors
from reknit.worker.state.loaders import (
    WithIterator,
    base_loader,
    is_dispatched,
    is_prepared,
    reading_from,
)
from reknit.worker.state.tensors import content_digest
from reknit.worker.trainer.data.live_sources import Item, LiveSource, Plan
from reknit.worker.trainer.driver import Decisions
from reknit.worker.trainer.effects.appends import Appends
from reknit.worker.trainer.effects.effects import name_places, refusal
from reknit.worker.trainer.effects.sharing import sample_digest
from reknit.worker.trainer.ordered_work import OrderedWork
from reknit.worker.trainer.trainer_loop import TrainerLoop

from .callbacks import RingCallbacks

_MAX_OUTPUT_BYTES = 2**28  # Of a batch. Sending more would take longer than computing it.

_Result = tuple[Any, dict[str, Any], int]
"""The outputs of a batch, its inputs if the metrics need them, and its number of rows."""


class _Start(NamedTuple):
    """The first batch of an evaluation that was safe to share, and the places that it changed."""

    number: int
    places: list[Place]


class Evaluations:
    """What the evaluations of a training have in common.

    Attributes:
        starts: That of the latest evaluation, for each evaluation set and role of this worker.
    """

    def __init__(
        self,
        trainer: Any,
        loop: TrainerLoop,
        decisions: Decisions,
        callbacks: RingCallbacks,
        attributes: ChangedAttributes,
    ) -> None:
        self.trainer = trainer
        self.loop = loop
        self.decisions = decisions
        self.callbacks = callbacks
        self.attributes = attributes
        self.appends = Appends(attributes, _compat.metric_places(trainer))
        self.starts: dict[tuple[str, bool], _Start] = {}
        self._undivided: set[str] = set()  # The evaluation sets whose metrics have differed.
        self._persistent: dict[Any, LiveSource] = {}

    def run(self, original: Callable[[Any], Any], loader: Any, name: str) -> Any:
        """Call ``original``, the Trainer's ``evaluation_loop``, for the evaluation set ``name``."""
        base = base_loader(loader)
        if self.decisions.is_local or getattr(type(base), "__iter__", 0) is not DataLoader.__iter__:
            return original(loader)

        source = self._persistent.get(base) or LiveSource(base, self.trainer.args.seed, 1)
        if loader in _compat.kept_evaluation_loaders(self.trainer).values():
            self._persistent[base] = source
        try:
            is_shareable = len(self.loop.core.membership.members) > 1
            if is_shareable and name not in self._undivided:
                evaluation = _Evaluation(self, loader, source, name, is_shareable=True)
                output = evaluation.run(original)
                if not (differing := evaluation.compare_metrics(output.metrics)):
                    return output
                self._undivided.add(name)
                self.appends.revert()
                self.notify(f"{format_names(differing, 3)} depends on the worker that computes it")
            return _Evaluation(self, loader, source, name, is_shareable=False).run(original)
        finally:
            if base not in self._persistent:
                source.reset(Plan())

    def notify(self, reason: str) -> None:
        """Explain once why an evaluation is slow."""
        if self.loop.is_main_process:
            warn_once(reason, f"every worker computes the whole evaluation, because {reason}")

    def close(self) -> None:
        """Stop the persistent loader processes."""
        for source in self._persistent.values():
            source.reset(Plan())


class _Evaluation:
    """One call of ``evaluation_loop``.

    Every worker computes the batches itself, until one shows that sharing is safe. If a later batch
    shows the opposite, every worker computes the rest. The results are the same either way.
    """

    def __init__(
        self, common: Evaluations, loader: Any, source: LiveSource, name: str, *, is_shareable: bool
    ) -> None:
        self._common = common
        self._trainer = common.trainer
        self._loader = loader
        self._source = source
        self._kind = name, common.loop.is_main_process
        self._seed = _choose_seed(source.seeder)
        self._items: Iterator[Item] = iter(())
        self._drawn: dict[int, Item] = {}
        self._drawn_count = 0
        self._first_digest = 0
        self._number = 0  # Of the batch that the Trainer's loop is processing.
        self._predict: Callable[[Any], Any] = lambda inputs: inputs
        self._work: OrderedWork | None = None
        self._is_shareable = is_shareable
        self._start = common.starts.pop(self._kind, None)
        self._always_changed: set[Place] | None = None
        self._obstacles: set[Place] = set()
        common.appends.forget()

    @functools.cached_property
    def _variables(self) -> ScriptVariables:
        return ScriptVariables(self._common.attributes.owners, self._source.seeder.generators)

    def run(self, original: Callable[[Any], Any]) -> Any:
        loader, demand = self._loader, self._source.demand
        demand.is_wanted = self._is_wanted
        demand.spacing = len(self._common.loop.core.membership.members)
        demand.watches = self._start is None
        with ExitStack() as stack:
            stack.enter_context(wrapped(self._trainer, "prediction_step", self._prediction_step))
            if self._trainer.preprocess_logits_for_metrics is not None:
                name = "preprocess_logits_for_metrics"
                stack.enter_context(wrapped(self._trainer, name, self._preprocess))
            # A prepared loader must run, because it marks its last batch for the Trainer.
            if is_prepared(loader):
                base = loader.base_dataloader
                stack.enter_context(reading_from(loader, lambda: self._placeholders(base)))
                output = original(loader)
            else:
                output = original(WithIterator(loader, lambda: self._placeholders(loader)))

        if self._start and self._is_shareable:
            self._common.starts[self._kind] = self._start
        elif not self._start and self._number > 1:
            self._common.appends.trust(self._always_changed or ())
            if self._obstacles:
                self._common.notify(f"its batches change {name_places(self._obstacles)}")
        with preserve_rng():  # The workers have used the data's generators for different batches.
            self._source.seeder.seed(self._seed)
        return output

    def compare_metrics(self, metrics: Mapping[str, Any]) -> list[str]:
        """Return the metrics that differ between the workers, although they had the same outputs.

        Such a metric may read a library's object, in which each has collected only its own batches.
        """
        if self._work is None:
            return []
        own = {
            name: float(value)
            for name, value in metrics.items()
            if isinstance(value, numbers.Real) and not name.endswith("model_preparation_time")
        }
        peers = meet(self._common.loop.core, f"{self._work.key}/metrics", parts={0: own})
        self._common.loop.allow_long_pause()
        return [
            name
            for name, value in own.items()
            if not np.allclose(
                [peer.parts[0].get(name, value) for peer in peers], value, atol=0, equal_nan=True
            )
        ]

    def _is_shared(self, number: int) -> bool:
        return self._is_shareable and self._start is not None and number >= self._start.number

    def _is_wanted(self, number: int) -> bool:
        is_expected = self._work is not None and self._work.is_expected(number)
        return is_expected or not number or not self._is_shared(number)

    # -------------------------------------------------------------------------- The Trainer's loop

    def _placeholders(self, base: Any) -> Iterator[dict[str, torch.Tensor]]:
        # A callback may iterate over the loader too.
        self._trainer.callback_handler.eval_dataloader = self._loader
        if base is not self._loader:
            self._loader.base_dataloader = base
        with preserve_rng():
            self._items = self._source.open(self._seed, self._seed)
        for number in itertools.count():
            if (item := self._draw(number)) is None:
                return
            yield {"samples": torch.empty(len(item.samples))}

    def _prediction_step(
        self, original: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        common = self._common
        if common.decisions.is_local:
            return original(model, inputs, *args, **kwargs)
        self._predict = lambda batch: original(model, batch, *args, **kwargs)
        number = self._number
        if not number and self._is_shareable:
            self._load_first()
        result = self._receive(number, model) if self._is_shared(number) else None
        outputs, real_inputs, rows = result or self._compute_here(number)
        inputs.clear()
        inputs.update(real_inputs)
        if is_dispatched(self._loader) and self._loader.end_of_dataloader:
            self._loader.remainder = rows  # Accelerate has counted those of the placeholder.
        del self._drawn[number]
        self._number += 1
        common.callbacks.emit_slot_logs()
        return outputs

    def _preprocess(self, original: Callable[..., Any], logits: Any, labels: Any) -> Any:
        """Pass the logits through in the Trainer's loop, because `_compute` has reduced them."""
        return original(logits, labels) if self._common.decisions.is_local else logits

    # ---------------------------------------------------------------------------------- The batches

    def _draw(self, number: int) -> Item | None:
        while self._drawn_count <= number:
            with preserve_rng():
                item = next(self._items, None)
            if item is None:
                return None
            self._drawn[self._drawn_count] = item
            self._drawn_count += 1
        return self._drawn[number]

    def _load_first(self) -> None:
        """Hash the first batch, which shows whether the workers evaluate the same data."""
        item = self._drawn[0]
        with preserve_rng():
            fetched, has_effects = item.read()
        self._is_shareable = not has_effects
        self._first_digest = content_digest.digest(fetched.batch)
        self._drawn[0] = item._replace(load=None, fetched=fetched)

    def _compute(self, number: int) -> _Result:
        trainer, common = self._trainer, self._common
        common.loop.allow_long_pause()
        with preserve_rng(), common.decisions.local(), common.callbacks.deferring_logs():
            fetched, _ = self._drawn[number].read()
            if self._is_shareable:  # A load may fill a cache, so only the first one is judged.
                self._variables.accept()
            inputs = fetched.batch
            if is_prepared(self._loader):
                inputs = send_to_device(inputs, trainer.args.device)
            if isinstance(inputs, dict):  # The first batch may be computed again.
                inputs = copy.copy(inputs)
            rows = find_batch_size(inputs)
            self._source.seeder.seed(derive_seed(str(number), self._seed))
            loss, logits, labels = self._predict(inputs)
            if logits is not None and trainer.preprocess_logits_for_metrics is not None:
                logits = trainer.preprocess_logits_for_metrics(logits, labels)
        needs_inputs = "inputs" in trainer.args.include_for_metrics
        return (loss, logits, labels), dict(inputs) if needs_inputs else {}, rows or 0

    def _compute_here(self, number: int) -> _Result:
        if not self._is_shareable or self._start:
            return self._compute(number)
        appends = self._common.appends
        appends.start()
        result = self._compute(number)
        if changes := self._variables.changes():
            self._is_shareable = False
            self._common.notify(f"its batches change the variable {name_variables(changes)}")
            return result
        changes = appends.changes(self._source.seeder.generators())
        places = {change.place for change in changes}
        earlier = self._always_changed
        self._always_changed = places if earlier is None else places & earlier
        appended = {change.place for change in changes if change.kind == "extended"}
        self._obstacles = places - appended
        if appends.describe(changes, result, _MAX_OUTPUT_BYTES):
            self._start = _Start(number, sorted(appended))
            self._source.demand.watches = False
        return result

    def _share(self, number: int) -> tuple[int, bytes] | None:
        """Compute a batch for all workers, and undo its effect. None makes each compute it."""
        if (item := self._draw(number)) is None:
            return None
        appends = self._common.appends
        appends.start()
        self._variables.accept()  # The load may fail before `_compute` has done that.
        result = None
        with suppress(Exception):  # All workers then raise it, at the same point of their loops.
            result = self._compute(number)
        changes = appends.changes(self._source.seeder.generators())
        described = result and appends.describe(changes, result, _MAX_OUTPUT_BYTES)
        packed = described and pack(described)
        appends.undo(changes)
        if changes := self._variables.changes():
            packed = None
            if not self._variables.undo(changes):
                raise refusal(
                    "only some batches of an evaluation change the variable "
                    f"{name_variables(changes)}, which is too large to restore"
                )
        return (item.keys_digest, packed) if packed else None

    def _receive(self, number: int, model: nn.Module) -> _Result | None:
        common = self._common
        if self._work is None:
            assert self._start is not None
            # The main process alone may evaluate other data or weights, or collect more values.
            task = self._kind[0], self._first_digest, sample_digest(model), self._start.places
            key = common.decisions.key(f"batches/{derive_seed(repr(task))}")
            self._work = OrderedWork(common.loop.core, key, self._share)
        part = self._work.result(number)
        common.loop.allow_long_pause()
        if part is None or part[0] != self._drawn[number].keys_digest:
            self._is_shareable = False
            return None
        result: _Result = common.appends.apply(unpack(part[1]))
        return result


def _choose_seed(seeder: Seeder) -> int:
    """Derive a seed from the generators that a script would reset for reproducible evaluations."""
    states = [accessors(generator).read() for generator in seeder.generators()]
    return content_digest.digest(states or torch.initial_seed()) % 2**31
