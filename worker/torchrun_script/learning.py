"""The first step of a script that is steered: which loop goes through the training batches, and what is a step?

The script is let run as it is, with its loader's own batches, until it uses a gradient for the first time. Then all is
known (`batches.iterations_per_step`), and what it has changed since the step began is put back: nothing of it has
happened.
"""

from __future__ import annotations

import collections
import dataclasses
import inspect
import itertools
import sys
from types import FrameType
from typing import Any

import torch
from torch.utils.data import IterableDataset

from reknit.core.errors import UsageError
from reknit.worker.script import resolve_objects

from .batches import iterations_per_step
from .batches.batch_feed import Feed
from .batches.iterations_per_step import Rounds
from .collectives.process_group import Given
from .distributed_model import SteeredModel
from .loops.loop_steering import Around, Loops
from .refusals import check_buffers
from .refusals.loop_errors import USE_THE_RING
from .script_made_batches import DrawPlace
from .script_state import iterator_state, script_variables
from .script_state.carried_slice import Source, source_of

_Key = tuple[str, int]
_Buffer = tuple[torch.nn.Module, str, torch.Tensor, torch.Tensor]


_MOST = 512
"""Batches of one process in a step: who has more, has no optimizer that we know."""


@dataclasses.dataclass(frozen=True, slots=True)
class Learned:
    """What was found out.

    Attributes:
        rounds: what a step is.
        at: the loop over the batches, as it is being run.
        feed: where its batches come from.
        inner: id of the loop in it in which a step's batches are fetched and worked on; empty: there is none.
        given: for each of its rounds in the first step, by number, the loop's item and the batch.
        asks: the script has come to collectives before the last `loss.backward()`.
        source: see there.
    """

    rounds: Rounds
    at: Around
    feed: Feed | DrawPlace
    inner: str
    given: dict[int, tuple[Any, Any]]
    asks: bool
    source: Source


@dataclasses.dataclass(frozen=True, slots=True)
class _Call:
    """A call of backward."""

    number: int  # of the newest batch
    batch: Any
    around: frozenset[_Key]  # loops
    items: dict[_Key, tuple[int, Any]]  # of those that have any, and how many they had given


@dataclasses.dataclass(slots=True)
class _Fetched:
    """The newest batch, from a loader or made by the script itself."""

    feed: Feed | DrawPlace | None = None
    batch: Any = None
    around: list[Around] = dataclasses.field(default_factory=list)  # loops in which it was asked for
    pulls: int = 0  # batches so far
    frames: list[tuple[FrameType, int]] = dataclasses.field(default_factory=list)  # that asked, with their lines

    def feeds(self, around: list[Around]) -> bool:
        """True if it was fetched for a round of the loops that stand around now, and not in one that is over."""
        now, frames = {_key(one) for one in around}, {id(one.frame) for one in around}
        for one in self.around:
            if id(one.frame) in frames or not one.frame.f_code.co_flags & inspect.CO_GENERATOR:
                return _key(one) in now
        return False


class Learning:
    """See the module.

    Args:
        loops: the script's.

    Attributes:
        loss: that `backward` was called for last.
    """

    def __init__(self, loops: Loops) -> None:
        self._loops = loops
        self._calls: list[_Call] = []
        self._loaded, self._made = _Fetched(), _Fetched()
        self._fetched = self._loaded  # which of both the script trains with
        self._since: collections.deque[_Fetched] = collections.deque(maxlen=_MOST)  # asked for since the last backward
        self._kept: dict[str, script_variables.Kept] = {}
        self._names: dict[str, frozenset[str]] = {}
        self._buffers: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._of_modules: dict[str, list[_Buffer]] = {}
        self._weights: list[complex] = []
        self.loss: torch.Tensor | None = None
        self._asks = False
        self._asked = ""  # place of a collective in a round that was taken for one that trains

    def begins(self, loop: str, frame: FrameType) -> None:
        """A round of some loop begins: it may be the first one that trains."""
        if not self._calls and SteeredModel.made:
            self._kept[loop] = script_variables.keep(frame)
            self._names[loop] = frozenset(frame.f_locals)
            self._of_modules[loop] = _buffers(frame)

    def pull(self, feed: Feed | DrawPlace, around: list[Around]) -> Any:
        """The script asks a loader for a batch, or makes one: it gets its own."""
        if isinstance(feed, DrawPlace) and self._has_loader(around):
            return feed.plain()
        self._check_asked()
        batch = feed.plain()
        fetched = self._made if isinstance(feed, DrawPlace) else self._loaded
        fetched.pulls += 1
        SteeredModel.outputs.trains = False
        if not feed.pulls:
            feed.first_for = frozenset(one.place.id for one in around)
        feed.pulls += 1
        for one in around:
            if one.loop is not None:
                one.loop.watched = True
                if fetched is self._made:
                    one.loop.made += one.pulling
                else:
                    one.loop.pulls += one.pulling
        if not self._calls:
            for one in around if isinstance(feed, Feed) and feed.pulls == 1 else ():
                iterator_state.begin_step(one, around)
            self._buffers = [(b, b.detach().clone()) for model in SteeredModel.made for b in model.buffers()]
        fetched.feed, fetched.batch, fetched.around = feed, batch, around
        fetched.frames = [(one, one.f_lineno) for one in resolve_objects.of_the_script(sys._getframe())]  # noqa: SLF001
        self._since.append(_Fetched(feed, around=around))
        return batch

    def backward(self, frame: FrameType) -> None:
        """The script calls `loss.backward()`.

        Raises:
            UsageError: it does so in a way that cannot be steered.
        """
        loops = self._loops.around(frame)
        around = {_key(one): one.loop for one in loops}
        if not self._calls and self._made.feeds(loops) and not self._has_loader(loops):
            self._fetched = self._made
        places = {made.feed.place for made in self._since if isinstance(made.feed, DrawPlace) and made.feeds(loops)}
        if self._fetched is self._made and len(places) > 1:
            raise UsageError(
                f"a round makes its batch at several places: {', '.join(sorted(places))}",
                hint=f"have one function make all that a round works on; else {USE_THE_RING}",
            )
        self._check_one_loader(loops)
        self._since.clear()
        if around.keys().isdisjoint(_key(one) for one in self._fetched.around):
            raise UsageError(
                "loss.backward() is called outside of a loop over a DataLoader",
                hint="reknit shares the batches of a loader between the workers, or those that the loop makes itself: "
                f"x, y = get_batch(). Without either, {USE_THE_RING}",
            )
        self._asked = ""
        now = _weights()
        self._weights = self._weights if self._calls else now
        if now != self._weights or len(self._calls) > _MOST:
            raise UsageError(
                f"loss.backward() was called {len(self._calls)} times, and no optimizer has stepped"
                + (", but the weights have changed" if now != self._weights else ""),
                hint=f"reknit needs an optimizer of torch.optim: {USE_THE_RING}",
            )
        for loop in around.values():
            if loop is not None and loop.own is not None:
                loop.own.in_step = True
        items = {key: (loop.count, loop.item) for key, loop in around.items() if loop is not None}
        self._calls.append(_Call(self._fetched.pulls, self._fetched.batch, frozenset(around), items))

    def _check_one_loader(self, loops: list[Around]) -> None:
        """Only one loader's batches are shared out: of another one, each process would get this worker's."""
        now = {_key(one) for one in loops}
        fed = [
            (next(key for key in map(_key, one.around) if key in now), id(one.feed.loader.dataset))
            for one in self._since
            if isinstance(one.feed, Feed) and one.feeds(loops)
        ]
        if self._fetched is self._loaded and len({dataset for key, dataset in fed if key == fed[-1][0]}) > 1:
            raise UsageError(
                f"a round of the loop at {fed[-1][0][0]} takes batches from several loaders",
                hint=f"have one dataset give all that a round works on; else {USE_THE_RING}",
            )

    def _has_loader(self, around: list[Around]) -> bool:
        """True if a loader over numbered samples gives the batches of these loops."""
        feed = self._loaded.feed
        streams = feed is None or isinstance(feed.loader.dataset, IterableDataset)
        return not streams and self._loaded.feeds(around)

    def exchange(self, given: Given, size: int) -> dict[int, Given]:
        """Return something for a collective of this round, which is gone through again."""
        SteeredModel.outputs.meets |= SteeredModel.outputs.computing
        if not self._calls:
            self._asked, self._asks = given.where, True
        return dict.fromkeys(range(size), given)

    def _check_asked(self) -> None:
        if self._asked:
            raise UsageError(
                f"{self._asked}: a collective over what a model has computed with gradients, and no loss.backward()",
                hint="evaluate under torch.no_grad()",
            )

    def computes(self, frame: FrameType) -> bool:
        """The script seems to come to its first `loss.backward()`: a model has computed with gradients."""
        if self._calls or not SteeredModel.outputs.trains:
            return False
        around = self._loops.around(frame)
        return self._loaded.feeds(around) or self._made.feeds(around)

    def means(self, tensors: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...] | None:
        """Return something for the loss of this round, which is gone through again."""
        return tensors if self.loss is not None and are_the_loss(tensors, self.loss) else None

    def end(self) -> None:
        """The script has left its processes, and no step was seen.

        Raises:
            UsageError: it has trained all the same.
        """
        self._check_asked()
        if self.trained:
            raise UsageError(
                f"the script has called loss.backward() {len(self._calls)} times, and no optimizer has stepped",
                hint=f"reknit needs an optimizer of torch.optim: {USE_THE_RING}",
            )

    @property
    def trained(self) -> bool:
        """Backward was called: the next use of a gradient ends the step."""
        return bool(self._calls)

    def ends_step(self, rounds: int) -> bool:
        """See `Driver.ends_step`."""
        return len({call.number for call in self._calls}) + 1 >= rounds

    def settle(self) -> Learned:
        """A gradient is about to be used: put back what the script has changed, and say what was learned.

        Raises:
            UsageError: the step cannot be steered.
        """
        if not SteeredModel.made:
            raise UsageError(
                "the model is not wrapped in DistributedDataParallel: under torchrun each process trains one of its "
                "own, or sums the gradients itself",
                hint="write model = DistributedDataParallel(model) before the loop; it sums the gradients"
                + (". With Horovod: optimizer = hvd.DistributedOptimizer(optimizer)" * ("horovod" in sys.modules)),
            )
        at = self._loop()
        feed = self._fetched.feed
        assert feed is not None
        drawn = next(one.pulling for one in self._fetched.around if _key(one) == _key(at))
        ahead = 0
        one_each = False
        if at.loop is not None:
            pulls = at.loop.made if self._fetched is self._made else at.loop.pulls
            ahead = int(pulls == at.loop.count + 1)
            one_each = pulls - ahead == at.loop.count and (feed.endless or feed.pulls == pulls)
        if not (one_each if drawn else at.place.id in feed.first_for):
            raise UsageError(
                f"the loop at {at.place.id} doesn't fetch one batch for each of its rounds: it works on one that was "
                "fetched before, or makes one of several",
                hint=f"reknit can't follow that: {USE_THE_RING}",
            )
        rounds = iterations_per_step.settled(
            at.place.id, [call.number for call in self._calls], drawn=drawn, ahead=drawn and bool(ahead)
        )
        for model in SteeredModel.made:
            for parameter in model.parameters():
                parameter.grad = None
        for module, name, buffer, value in self._of_modules[at.place.id]:
            held = module._buffers  # noqa: SLF001 - forward may have assigned another
            if held.get(name) is not buffer or not torch.equal(buffer, value):
                if not self._asks:
                    check_buffers.say_if_merged(module, name, buffer)
                held[name] = _put_back(buffer, value)
        for buffer, value in self._buffers:
            _put_back(buffer, value)
        script_variables.put_back(self._kept[at.place.id])
        given: dict[int, tuple[Any, Any]] = {}
        for call in self._calls:
            count, item = call.items.get(_key(at), (0, None))
            given.setdefault(count, (item, call.batch))
        frames = self._fetched.frames
        frames = [
            *itertools.takewhile(lambda one: one[0] is not at.frame, frames),
            (at.frame, dict(frames).get(at.frame, 0)),
        ]
        made_at = feed.place if isinstance(feed, DrawPlace) else ""
        source = source_of(frames, self._names[at.place.id], drawn=drawn, made_at=made_at)
        return Learned(rounds, at, feed, "" if drawn else self._inner_of(at), given, self._asks, source)

    def _inner_of(self, at: Around) -> str:
        """The outermost `for` loop inside of another one that has stood around all that belongs to the step."""
        found = ""
        for one in self._fetched.around:
            if _key(one) == _key(at):
                break
            if one.loop is not None and all(_key(one) in call.around for call in self._calls):
                found = one.place.id
        return found

    def _loop(self) -> Around:
        """The innermost loop that fetches batches, trains, and uses the gradient."""
        for one in self._loops.around(sys._getframe(2)):  # noqa: SLF001 - whoever uses it
            if any(_key(one) == _key(fed) for fed in self._fetched.around) and all(
                _key(one) in call.around for call in self._calls
            ):
                return one
        raise UsageError(
            "the optimizer steps outside of the loop in which loss.backward() was called",
            hint=f"reknit can't follow that: {USE_THE_RING}",
        )


def are_the_loss(tensors: tuple[torch.Tensor, ...], loss: torch.Tensor) -> bool:
    """True if the script has the loss there, and nothing else; also one that is not a number."""
    if loss.numel() != 1 or len(tensors) != 1 or tensors[0].numel() != 1:
        return False
    here = tensors[0].reshape(())
    return torch.allclose(here, loss.to(here).reshape(()), rtol=0, atol=0, equal_nan=True)


def _key(one: Around) -> _Key:
    return one.place.id, id(one.frame)


def _buffers(frame: FrameType) -> list[_Buffer]:
    """Those of all modules that the script has: also of a teacher, or a loss."""
    parts = [part for _, module in script_variables.modules(frame) for part in module.modules()]
    held = [(part, name, buffer) for part in parts for name, buffer in part._buffers.items()]  # noqa: SLF001
    return [(part, name, buffer, buffer.detach().clone()) for part, name, buffer in held if buffer is not None]


@torch.no_grad()
def _put_back(buffer: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
    """An observer for quantization has resized it."""
    return (buffer if buffer.shape == value.shape else buffer.resize_(value.shape)).copy_(value)


def _weights() -> list[complex]:
    """A number of each model: no version tells of changes through `.data`."""
    models = (next(model.parameters(), None) for model in SteeredModel.made)
    return [complex(p.detach().reshape(-1)[0]) for p in models if p is not None and p.numel()]
