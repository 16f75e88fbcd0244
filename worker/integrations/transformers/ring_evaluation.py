"""Divides a Trainer's evaluations among the workers. See docs/design/integrations.md.

The Trainer's own loop runs on every worker. It iterates over placeholders, and its
``prediction_step`` returns the outputs of whichever worker has computed the batch.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch.utils.data import DataLoader

from reknit.worker.integrations.ring_driver import Decisions
from reknit.worker.integrations.trainers import wrapped
from reknit.worker.process.global_generators import preserve_rng
from reknit.worker.ring.attributes.appends import Appends
from reknit.worker.ring.data.batches import Seeder, derive_seed
from reknit.worker.ring.data.live_sources import Item, LiveSource, Plan
from reknit.worker.ring.data.loader import custom_collate
from reknit.worker.ring.ordered_work import OrderedWork
from reknit.worker.ring.trainer_loop import TrainerLoop
from reknit.worker.state.attributes.descriptions import Place, pack, unpack
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.loops.loaders import WithIterator, is_prepared

from . import _compat
from .ring_callbacks import RingCallbacks

_MAX_OUTPUT_BYTES = 2**28  # Of a batch. Sending more would take longer than computing it.


@dataclasses.dataclass
class _Source:
    """The batches of a loader."""

    batches: LiveSource
    seeder: Seeder


class Evaluations:
    """What the evaluations of a training have in common.

    Attributes:
        first_shared: For each evaluation set, the first batch that was safe to share last time.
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
        self.appends = Appends(attributes, _compat.metric_places(trainer))
        self.first_shared: dict[str, int] = {}
        self._persistent: dict[Any, _Source] = {}

    def run(self, original: Callable[[Any], Any], loader: Any, name: str) -> Any:
        """Call ``original``, the Trainer's ``evaluation_loop``, for the evaluation set ``name``."""
        base = loader.base_dataloader if is_prepared(loader) else loader
        if self.decisions.is_local or getattr(type(base), "__iter__", 0) is not DataLoader.__iter__:
            return original(loader)

        source = self._persistent.get(base)
        if source is None:
            is_stream = isinstance(base.dataset, torch.utils.data.IterableDataset)
            dataset = None if is_stream else base.dataset
            seeder = Seeder(dataset=dataset, collate=custom_collate(base))
            seeder.counts_once = not base.num_workers
            source = _Source(LiveSource(base, seeder, self.trainer.args.seed, 1), seeder)
        if loader in _compat.kept_evaluation_loaders(self.trainer).values():
            self._persistent[base] = source
        try:
            return _Evaluation(self, source, name, is_prepared(loader)).run(original, loader)
        finally:
            if base not in self._persistent:
                source.batches.reset(Plan())

    def close(self) -> None:
        """Stop the persistent loader processes."""
        for source in self._persistent.values():
            source.batches.reset(Plan())


class _Evaluation:
    """One call of ``evaluation_loop``.

    Every worker computes the batches itself, until one shows that sharing is safe. If a later batch
    shows the opposite, every worker computes the rest. The results are the same either way.
    """

    def __init__(self, common: Evaluations, source: _Source, name: str, prepares: bool) -> None:
        self._common = common
        self._trainer = common.trainer
        self._source = source
        self._name = name
        self._prepares = prepares
        # Both the ring and a script that wants reproducible evaluations set this seed.
        self._seed = derive_seed("evaluation", torch.initial_seed()) % 2**31
        self._items: Iterator[Item] = iter(())
        self._drawn: dict[int, Item] = {}
        self._drawn_count = 0
        self._number = 0  # Of the batch that the Trainer's loop is processing.
        self._predict: Callable[[Any], Any] = lambda inputs: inputs
        self._work = OrderedWork(common.loop.core, common.decisions.key("batches"), self._share)
        self._is_shareable = len(common.loop.core.membership.members) > 1
        self._first_shared = common.first_shared.pop(name, None)
        self._always_changed: set[Place] | None = None

    def run(self, original: Callable[[Any], Any], loader: Any) -> Any:
        demand = self._source.batches.demand
        demand.is_wanted = lambda n: not self._is_shared(n) or self._work.is_expected(n)
        demand.spacing = len(self._common.loop.core.membership.members)
        with ExitStack() as stack:
            stack.enter_context(wrapped(self._trainer, "prediction_step", self._prediction_step))
            if self._trainer.preprocess_logits_for_metrics is not None:
                name = "preprocess_logits_for_metrics"
                stack.enter_context(wrapped(self._trainer, name, self._preprocess))
            # A prepared loader must run, because it marks its last batch for the Trainer.
            if self._prepares:
                base = loader.base_dataloader
                stack.callback(setattr, loader, "base_dataloader", base)
                loader.base_dataloader = WithIterator(
                    base, lambda: self._placeholders(loader, base)
                )
                output = original(loader)
            else:
                output = original(WithIterator(loader, lambda: self._placeholders(loader, loader)))

        if self._is_shared(self._number):
            assert self._first_shared is not None
            self._common.first_shared[self._name] = self._first_shared
        elif self._first_shared is None and self._number > 1:
            self._common.appends.trust(self._always_changed or ())
        with preserve_rng():  # The workers have used the data's generators for different batches.
            self._source.seeder.seed(self._seed)
        return output

    def _is_shared(self, number: int) -> bool:
        first = self._first_shared
        return self._is_shareable and first is not None and number >= first

    # -------------------------------------------------------------------------- The Trainer's loop

    def _placeholders(self, loader: Any, base: Any) -> Iterator[dict[str, torch.Tensor]]:
        # A callback may iterate over the loader too.
        self._trainer.callback_handler.eval_dataloader = loader
        if self._prepares:
            loader.base_dataloader = base
        self._source.batches.demand.watches = self._first_shared is None
        with preserve_rng():
            self._items = self._source.batches.open(self._seed, self._seed)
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
        result = self._receive(number) if self._is_shared(number) else None
        outputs, real_inputs = result or self._compute_here(number)
        inputs.clear()
        inputs.update(real_inputs)
        del self._drawn[number]
        self._number += 1
        common.callbacks.emit_slot_logs()
        return outputs

    def _preprocess(self, original: Callable[..., Any], logits: Any, labels: Any) -> Any:
        """Pass the logits through in the Trainer's loop, because `_compute` has reduced them."""
        return original(logits, labels) if self._common.decisions.is_local else logits

    # --------------------------------------------------------------------------------- The batches

    def _draw(self, number: int) -> Item | None:
        while self._drawn_count <= number:
            with preserve_rng():
                item = next(self._items, None)
            if item is None:
                return None
            self._drawn[self._drawn_count] = item
            self._drawn_count += 1
        return self._drawn[number]

    def _compute(self, number: int) -> tuple[Any, Any]:
        """Return a batch's outputs, and its inputs if the metrics need them."""
        trainer, common = self._trainer, self._common
        common.loop.allow_long_pause()
        with preserve_rng(), common.decisions.local(), common.callbacks.deferring_logs():
            fetched, has_effects = self._drawn[number].read()
            self._is_shareable &= not has_effects
            inputs = fetched.batch
            if self._prepares:
                inputs = send_to_device(inputs, trainer.args.device)
            self._source.seeder.seed(derive_seed(str(number), self._seed))
            loss, logits, labels = self._predict(inputs)
            if logits is not None and trainer.preprocess_logits_for_metrics is not None:
                logits = trainer.preprocess_logits_for_metrics(logits, labels)
        needs_inputs = "inputs" in trainer.args.include_for_metrics
        return (loss, logits, labels), dict(inputs) if needs_inputs else {}

    def _compute_here(self, number: int) -> tuple[Any, Any]:
        if not self._is_shareable or self._first_shared is not None:
            return self._compute(number)
        appends = self._common.appends
        appends.start()
        result = self._compute(number)
        changes = appends.changes(self._source.seeder.generators())
        places = {change.place for change in changes}
        earlier = self._always_changed
        self._always_changed = places if earlier is None else places & earlier
        if appends.describe(changes, result, _MAX_OUTPUT_BYTES):
            self._first_shared = number
            self._source.batches.demand.watches = False
        return result

    def _share(self, number: int) -> tuple[int, bytes] | None:
        """Compute a batch for all workers, and undo its effect. None makes each compute it."""
        if (item := self._draw(number)) is None:
            return None
        appends = self._common.appends
        appends.start()
        result = self._compute(number)
        changes = appends.changes(self._source.seeder.generators())
        described = appends.describe(changes, result, _MAX_OUTPUT_BYTES)
        packed = described and pack(described)
        appends.undo(changes)
        return (item.keys_digest, packed) if packed else None

    def _receive(self, number: int) -> tuple[Any, Any] | None:
        part = self._work.result(number)
        self._common.loop.allow_long_pause()
        if part is None or part[0] != self._drawn[number].keys_digest:
            self._is_shareable = False
            return None
        result: tuple[Any, Any] = self._common.appends.apply(unpack(part[1]))
        return result
