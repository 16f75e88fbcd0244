"""An evaluation of which each worker computes a share, though every script goes through all batches, in order.

For a loop that `gathering_loops` has cut in two. Process p of V computes what is gathered of each V-th batch, and puts
it on the job's log; if its worker dies, another one does. The last batch is computed by everybody, so the script's
variables are afterwards what they would have been. Each batch has random numbers of its own: the result depends neither
on who computes it, nor on whether the work can be shared at all. It cannot if the values are too large for the log, or
if computing them changes anything, in the model or in the script.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import accelerate
import torch
import xxhash

from reknit.core import msgpack_codec
from reknit.core.errors import UsageError
from reknit.worker.data.batches import seed_all
from reknit.worker.script import value_snapshot
from reknit.worker.state.digest import WeightsDigest
from reknit.worker.torchrun_script.collectives.collective_input_exchange import MOST_BYTES
from reknit.worker.torchrun_script.collectives.each_rank import Others
from reknit.worker.torchrun_script.collectives.mutable_object import watched
from reknit.worker.torchrun_script.collectives.process_group import Given
from reknit.worker.torchrun_script.collectives.reachable_objects import Finder
from reknit.worker.torchrun_script.intercepted_calls import Driver
from reknit.worker.torchrun_script.loops.loop_steering import Unshared
from reknit.worker.torchrun_script.script_state import script_variables

from .prepared_loader import SharedLoader

_VALUES = (*value_snapshot.SCALARS, torch.Tensor, torch.nn.Module, torch.device, torch.dtype)
_BUILTINS = (len, int, float, bool, tuple, list, dict, zip, range, min, max, sum, isinstance)
_METHODS = {accelerate.Accelerator: {"pad_across_processes", "unwrap_model", "autocast"}, torch.nn.Module: {"generate"}}


class SharedEvaluation(Unshared):
    """See the module, and `Unshared`."""

    def __init__(
        self,
        driver: Driver,
        others: Callable[[str], Others | None],
        loader: Any,
        compute: Callable[[Any], Any],
        uses: Callable[[], Any],
    ) -> None:
        super().__init__(loader)
        self._driver, self._others, self._compute, self._uses = driver, others, compute, uses
        self._last: list[Any] = []  # the last batch, if it came with a share

    def __iter__(self) -> Iterator[tuple[bool, Any]]:
        driver, loader = self._driver, self.loader
        try:
            used = self._uses()
        except (NameError, AttributeError):  # in a branch that is not taken
            return super().__iter__()
        ours = isinstance(loader, SharedLoader) and driver.steers and driver.steering is not None
        if ours and all(map(_is_known, used)) and (count := loader.count()) > driver.scope.size > 1:
            return self._batches(count, self._used())
        return super().__iter__()

    def _batches(self, count: int, used: list[Any]) -> Iterator[tuple[bool, Any]]:
        seed, size = int(torch.randint(1 << 62, (), device="cpu")), self._driver.scope.size
        modules = [part for one in used if isinstance(one, torch.nn.Module) for part in one.modules()]
        digest = _digest(used, modules)
        self.loader.evaluates()
        shares, given = self._shares(count - 1, seed, modules, digest), 0
        while shares and given < count - 1:
            seed_all(seed - given - 1)
            yield True, value_snapshot.decoded(shares[given % size][given // size])
            given += 1
            if given in {1, count - 1} and _digest(self._used(), modules) != digest:
                if given == 1:  # nothing was given yet that came of what is changed now
                    break
                raise UsageError(
                    "an evaluation has changed its model behind the gather, and later batches were computed before",
                    hint="call the model in a function of your own there: then each worker computes all batches",
                )
        batches = self._last if self._last and given == count - 1 else self.loader.seeded(range(given, count), seed)
        for batch in _seeded(range(given, count), batches, seed):
            yield False, batch

    def _used(self) -> list[Any]:
        return [getattr(one, "__self__", one) for one in self._uses()]

    def _shares(self, count: int, seed: int, modules: list[torch.nn.Module], digest: str) -> list[list[Any]]:
        """For each process, what is gathered of its batches among the first `count`; empty if one cannot tell it."""
        scope, code = self._driver.scope, self._compute.__code__
        # workers that differ in anything take nothing from each other
        others = self._others(f"{code.co_qualname}:{code.co_firstlineno}/{self.loader.id}/{seed}/{digest}")
        if others is None:
            return []
        while True:
            known = others.known(0)
            missing = [rank for rank in range(scope.size) if rank not in known]
            if not missing or not all(given.tensors for given in known.values()):
                break
            if (rank := others.to_run(0, missing)) is None:
                others.wait()
                continue
            data = self._share(range(rank, count, scope.size), seed, modules)
            tensors = (torch.frombuffer(bytearray(data), dtype=torch.uint8),) if data else ()
            others.give(0, rank, Given("gather", tensors, f"{code.co_filename}:{code.co_firstlineno}"))
        others.done()
        if not all(given.tensors for given in known.values()):
            return []
        return [msgpack_codec.unpack(known[rank].tensors[0].numpy().data) for rank in range(scope.size)]

    def _share(self, numbers: range, seed: int, modules: list[torch.nn.Module]) -> bytes:
        """What is gathered of these batches, encoded; empty if everybody has to compute it."""
        if any(part._forward_hooks or part._forward_pre_hooks for part in modules):  # noqa: SLF001 - no public name
            return b""
        homes = (sys.modules.get(name) for name in {type(part).__module__ for part in modules})
        own = [vars(one) for one in homes if script_variables.is_the_scripts(getattr(one, "__file__", None) or "")]
        own.append(self._compute.__globals__)
        touched = {id(one) for part in modules for one in part.buffers(recurse=False)}  # batch norm counts no change
        finder = Finder(frozenset(map(id, own)), touched)
        finder.look([self._compute, *modules, *own])
        before = [(cell, cell.take()) for cell in finder.cells]
        found: list[Any] = []
        size = 0
        with watched(touched):
            # else a loader process would be started for the last batch alone
            batches = self.loader.seeded([*numbers, numbers.stop] if self.loader.num_workers else numbers, seed)
            for batch in _seeded(numbers, itertools.islice(batches, len(numbers)), seed):
                found.append(value_snapshot.encode(self._compute(batch), "gathered"))
                size += len(msgpack_codec.pack(found[-1])) + 1
                stays = len(found) > 1 or all(cell.take() is kept for cell, kept in before)
                if not stays or found[-1] is None or size * len(numbers) > MOST_BYTES * len(found):
                    found = []
                    break
            else:
                self._last = list(batches)
        changed = [(cell, kept) for cell, kept in before if cell.take() is not kept]
        for cell, kept in changed:
            cell.put(kept)
        return msgpack_codec.pack(found) if found and not changed else b""


def _seeded(numbers: range, batches: Iterable[Any], seed: int) -> Iterator[Any]:
    for number, batch in zip(numbers, batches, strict=True):
        seed_all(seed - number - 1)
        yield batch


def _is_known(used: Any) -> bool:
    """True for what either has no effects, or has them where they are seen."""
    if isinstance(used, _VALUES) or any(used is one for one in _BUILTINS):
        return not type(used).__module__.startswith("torchmetrics")
    for kind, names in _METHODS.items():
        if isinstance(getattr(used, "__self__", None), kind):
            return used.__name__ in names
    plain = isinstance(used, type) or type(used).__name__ in {"function", "builtin_function_or_method"}
    home = str(used.__module__) if plain else ""
    return home == "torch" or home.startswith(("torch.nn.", "torch._C.", "torch.autograd.", "torch.amp.", "torch.func"))


def _digest(used: Iterable[Any], modules: list[torch.nn.Module]) -> str:
    tensors = [one for part in modules for one in (*part.parameters(recurse=False), *part.buffers(recurse=False))]
    weights = WeightsDigest((), (), lambda: [one for one in tensors if one.layout is torch.strided]).take()
    settings = [[one for one in vars(part).values() if isinstance(one, bool | float)] for part in modules]
    return xxhash.xxh3_64_hexdigest(repr([weights, settings, *map(value_snapshot.mark, used)]).encode())
