"""torch.distributed's collectives for a script that believes that it is one of V processes.

A process group of its own kind, so that torch's functions do all that they do with any other: checks, objects as bytes,
`async_op`. Each collective is one question: this is what I have, what have the others? Who answers, and whether the
others are run for it, is the business of an `Exchange` (`each_rank.py`). Results are exact, in the order of the ranks.
"""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from types import FrameType
from typing import Any, Protocol

import torch
import torch.distributed as dist

from reknit.core.errors import UsageError
from reknit.worker.script import value_snapshot
from reknit.worker.torchrun_script.script_state.script_variables import OWN_FILE

from . import object_bytes

Tensors = Sequence[torch.Tensor]
_WITHOUT_US = (os.path.dirname(torch.__file__), os.path.dirname(os.path.dirname(__file__)))  # noqa: PTH120 - as text


@dataclasses.dataclass(frozen=True, slots=True)
class Given:
    """What one process brings to a collective.

    Attributes:
        call: which one, with all that must be the same on every process: `all_reduce(SUM)`.
        tensors: copies; nobody changes them.
        wanted: others need them.
        where: place in the script, `file:line`.
        places: of the script's own tensors in this worker's memory (`value_snapshot.place`).
    """

    call: str
    tensors: tuple[torch.Tensor, ...]
    where: str
    wanted: bool = True
    places: tuple[int, ...] = ()


class Exchange(Protocol):
    """How processes come to know what each of them has."""

    @property
    def size(self) -> int:
        """How many processes there are, V."""

    def rank(self) -> int:
        """Which of them asks."""

    def exchange(self, given: Given, needs: frozenset[int]) -> dict[int, Given]:
        """Give ours, and get what at least the processes in `needs` have given to the same collective.

        Raises:
            UsageError: they do not all come to it, or it cannot be served here.
        """


_Group: Any = dist.ProcessGroup  # its methods have names and types that change from release to release


class Done(dist.Work):
    """A collective that is over when it returns, as `async_op=True` wants it."""

    def __init__(self, result: Tensors = ()) -> None:
        super().__init__()
        self._result = list(result)

    def is_completed(self) -> bool:
        """Always."""
        return True

    def is_success(self) -> bool:
        """Always: what goes wrong is raised by the call itself."""
        return True

    def exception(self) -> None:
        """There is none."""

    def wait(self, timeout: Any = None) -> bool:  # noqa: ARG002 - torch's signature
        """There is nothing to wait for."""
        return True

    def synchronize(self) -> None:
        """There is nothing to wait for."""

    def result(self) -> list[torch.Tensor]:
        """The tensors that were written."""
        return self._result

    def get_future(self) -> torch.futures.Future[Any]:
        """A future that is done."""
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(self._result)
        return future


class Processes(_Group):  # type: ignore[misc]
    """The V processes that the script believes in, as torch.distributed's group.

    Arguments are those that torch gives to any group; see `torch.distributed` for what each collective does.
    """

    def __init__(self, exchange: Exchange) -> None:
        super().__init__(exchange.rank(), exchange.size)
        self._exchange = exchange
        self._all = frozenset(range(exchange.size))

    def rank(self) -> int:
        """Who asks; not the same at any time, and another one in each process that is run here."""
        return self._exchange.rank()

    def size(self) -> int:
        """V, however many workers there are."""
        return self._exchange.size

    def getBackendName(self) -> str:  # noqa: N802 - torch's name
        """For messages."""
        return "reknit"

    def _ask(
        self, call: str, tensors: Tensors, needs: frozenset[int] | None = None, *, wanted: bool = True
    ) -> list[Given]:
        """Return what all have given, by rank; those that were not needed may be missing, then it is empty."""
        places = tuple(map(value_snapshot.place, tensors))
        given = Given(call, tuple(one.detach().clone() for one in tensors), place_in_script(), wanted, places)
        found = self._exchange.exchange(given, self._all if needs is None else needs)
        nothing = Given(call, (), "")
        return [found.get(rank, nothing) for rank in range(self._exchange.size)]

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Done:
        """`all_reduce`."""
        name, fold = _operation(opts)
        for tensor, column in _columns(self._ask(f"all_reduce({name})", tensors), tensors):
            _write(tensor, fold(column))
        return Done(tensors)

    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Done:
        """`all_reduce_coalesced`."""
        return self.allreduce(tensors, opts)

    def reduce(self, tensors: Tensors, opts: Any) -> Done:
        """`reduce`, with the result everywhere: whoever stands in for process 0 afterwards has it too."""
        name, fold = _operation(opts)
        for tensor, column in _columns(self._ask(f"reduce({name}, dst={opts.rootRank})", tensors), tensors):
            _write(tensor, fold(column))
        return Done(tensors)

    def broadcast(self, tensors: Tensors, opts: Any) -> Done:
        """`broadcast`."""
        root = int(opts.rootRank)
        found = self._ask(
            f"broadcast(src={root})", tensors, frozenset({root}), wanted=bool(self._exchange.rank() == root)
        )
        for tensor, value in zip(tensors, found[root].tensors, strict=True):
            _write(tensor, _alike(tensor, value, found[root]))
        return Done(tensors)

    def broadcast_objects(self, objects: list[Any], root: int) -> None:
        """`broadcast_object_list`; the root has the result too: what process 0 said holds for who replaces it."""
        given = torch.frombuffer(bytearray(object_bytes.dumps(objects)), dtype=torch.uint8)
        is_root = bool(self._exchange.rank() == root)
        found = self._ask(f"broadcast_object_list(src={root})", [given], frozenset({root}), wanted=is_root)
        objects[:] = object_bytes.loads(found[root].tensors[0].numpy().tobytes())

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Done:  # noqa: ARG002
        """`all_gather`."""
        found = self._ask("all_gather", inputs)
        for place, output in enumerate(outputs):
            for tensor, given in zip(output, found, strict=True):
                _write(tensor, _alike(tensor, given.tensors[place], given))
        return Done([tensor for output in outputs for tensor in output])

    def allgather_coalesced(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Done:  # noqa: ARG002
        """`all_gather_coalesced`: the outputs are by rank, then by input."""
        found = self._ask("all_gather_coalesced", inputs)
        for output, given in zip(outputs, found, strict=True):
            for tensor, value in zip(output, given.tensors, strict=True):
                _write(tensor, _alike(tensor, value, given))
        return Done([tensor for output in outputs for tensor in output])

    def all_gather_single(self, output: torch.Tensor, given: torch.Tensor, opts: Any = None) -> Done:  # noqa: ARG002
        """`all_gather_into_tensor`: one after the other, or stacked."""
        found = [one.tensors[0] for one in self._ask("all_gather_into_tensor", [given])]
        _write(output, torch.cat([one.reshape(-1) for one in found]).view_as(output))
        return Done([output])

    _allgather_base = all_gather_single  # its name before torch 2.13

    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Done:
        """`gather`."""
        is_root = self._exchange.rank() == opts.rootRank
        found = self._ask(f"gather(dst={opts.rootRank})", inputs, self._all if is_root else frozenset())
        if is_root:
            for tensor, given in zip(outputs[0], found, strict=True):
                _write(tensor, _alike(tensor, given.tensors[0], given))
        return Done()

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Done:
        """`scatter`."""
        root = int(opts.rootRank)
        found = self._ask(f"scatter(src={root})", inputs[0] if inputs else (), frozenset({root}))[root]
        if found.tensors:  # else the root's are not known in this round
            _write(outputs[0], _alike(outputs[0], found.tensors[self._exchange.rank()], found))
        return Done(outputs)

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> Done:
        """`reduce_scatter`."""
        name, fold = _operation(opts)
        found = self._ask(f"reduce_scatter({name})", inputs[0])
        _write(outputs[0], fold([_alike(outputs[0], one.tensors[self._exchange.rank()], one) for one in found]))
        return Done(outputs)

    def reduce_scatter_single(self, output: torch.Tensor, given: torch.Tensor, opts: Any = None) -> Done:
        """`reduce_scatter_tensor`."""
        return self.reduce_scatter([output], [_parts(given, self._exchange.size, output)], opts)

    _reduce_scatter_base = reduce_scatter_single

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Done:  # noqa: ARG002
        """`all_to_all`."""
        for tensor, given in zip(outputs, self._ask("all_to_all", inputs), strict=True):
            _write(tensor, _alike(tensor, given.tensors[self._exchange.rank()], given))
        return Done(outputs)

    def all_to_all_single(
        self, output: torch.Tensor, given: torch.Tensor, to_get: list[int], to_give: list[int], opts: Any = None
    ) -> Done:
        """`all_to_all_single`."""
        size = self._exchange.size
        outputs = output.split(to_get) if to_get else output.chunk(size)
        return self.alltoall(outputs, given.split(to_give) if to_give else given.chunk(size), opts)

    alltoall_base = all_to_all_single

    def barrier(self, opts: Any = None) -> Done:  # noqa: ARG002 - torch's signature
        """`barrier`: it is there for what process 0 prepares or writes, so that one is waited for."""
        is_zero = bool(self._exchange.rank() == 0)
        self._ask("barrier", (), frozenset(() if is_zero else {0}), wanted=is_zero)
        return Done()

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:  # noqa: ARG002
        """`monitored_barrier`."""
        self.barrier()

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise UsageError(
            f"{place_in_script()}: a process sends to another one (send, recv, isend, irecv), but there are no fixed "
            "processes here: a worker computes the micro-batches of several, and may be replaced",
            hint="use a collective (all_gather, broadcast) in a function of its own, or `reknit run --restart`",
        )

    send = recv = recv_anysource = _start_coalescing = _refuse


def begin(exchange: Exchange, backend: str = "gloo") -> None:
    """Have torch.distributed initialized with V processes.

    Args:
        exchange: how they come to know what each of them has.
        backend: what the script asked for; it hears that it has it.
    """
    if "reknit" not in dist.Backend.backend_list:
        dist.Backend.register_backend("reknit", _made, devices=["cpu", "cuda"])
    _exchange.append(exchange)
    hook = sys.excepthook
    store: Any = getattr(dist, "HashStore")  # noqa: B009 - torch does not say that it exports it
    _init(backend="reknit", store=store(), rank=0, world_size=exchange.size)
    sys.excepthook = hook  # torch's names a rank in each line, which says nothing here
    world: Any = dist.distributed_c10d._world  # noqa: SLF001 - `get_backend` looks there
    group = world.default_pg
    world.pg_map[group] = (backend or "gloo", world.pg_map[group][1])


def broadcast_object_list(
    object_list: list[Any], src: int | None = None, group: Any = None, device: Any = None, group_src: int | None = None
) -> None:
    """In place of torch's, whose root keeps what it has: see `Processes.broadcast_objects`."""
    world = group or dist.group.WORLD
    if not isinstance(world, Processes):
        _broadcast_object_list(object_list, src, group, device, group_src)
        return
    world.broadcast_objects(object_list, src if src is not None else group_src or 0)


def end() -> None:
    """It is as before."""
    if dist.is_initialized():
        _destroy()


_init, _destroy = dist.init_process_group, dist.destroy_process_group
_broadcast_object_list = dist.broadcast_object_list
_exchange: list[Exchange] = []


def _made(*_: Any) -> Processes:
    return Processes(_exchange[-1])


def place_in_script() -> str:
    """Return `file:line` of the script's innermost line, else of the innermost that is neither torch's nor ours."""
    frame = sys._getframe(1)  # noqa: SLF001 - the only way to know who calls
    own: FrameType | None = frame
    while own is not None and not OWN_FILE[own.f_code.co_filename]:
        own = own.f_back
    frame = own or frame
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_WITHOUT_US):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _operation(opts: Any) -> tuple[str, Callable[[Tensors], torch.Tensor]]:
    """Name of a reduction, and the function that folds tensors in their order."""
    op = dist.ReduceOp.SUM if opts is None else getattr(opts, "reduceOp", opts)
    for name, fold in _FOLDS.items():
        if op == getattr(dist.ReduceOp, name):
            return name, fold
    raise UsageError(
        f"{place_in_script()}: the reduction {op} is not served", hint=f"one of {', '.join(_FOLDS)} is, of torch's"
    )


def _fold(each: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]) -> Callable[[Tensors], torch.Tensor]:
    def fold(tensors: Tensors) -> torch.Tensor:
        total = tensors[0]
        for tensor in tensors[1:]:
            total = each(total, tensor)
        return total

    return fold


def _mean(tensors: Tensors) -> torch.Tensor:
    total = _FOLDS["SUM"](tensors)
    exact = total.is_floating_point() or total.is_complex()
    return total / len(tensors) if exact else total.div(len(tensors), rounding_mode="trunc")


def _sum(one: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
    return one | other if one.dtype == torch.bool else one + other


_FOLDS: dict[str, Callable[[Tensors], torch.Tensor]] = {
    "SUM": _fold(_sum),
    "AVG": _mean,
    "PRODUCT": _fold(torch.mul),
    "MIN": _fold(torch.minimum),
    "MAX": _fold(torch.maximum),
    "BAND": _fold(torch.bitwise_and),
    "BOR": _fold(torch.bitwise_or),
    "BXOR": _fold(torch.bitwise_xor),
}


def _columns(found: Sequence[Given], tensors: Tensors) -> Iterable[tuple[torch.Tensor, Tensors]]:
    """Each tensor with what all processes have given for it."""
    for place, tensor in enumerate(tensors):
        yield tensor, [_alike(tensor, given.tensors[place], given) for given in found]


def _alike(tensor: torch.Tensor, other: torch.Tensor, given: Given) -> torch.Tensor:
    """Return the other's tensor where ours is; what does not fit would be stretched in silence."""
    if tensor.shape != other.shape or tensor.dtype != other.dtype:
        raise UsageError(
            f"{place_in_script()}: {given.call} has a tensor of {_form(tensor)} in one process and of {_form(other)} "
            f"in another ({given.where})",
            hint="all processes give the same shape and type; pad what differs, or use all_gather_object",
        )
    return other.to(tensor.device)


def _form(tensor: torch.Tensor) -> str:
    return f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"


def _parts(tensor: torch.Tensor, size: int, like: torch.Tensor) -> list[torch.Tensor]:
    return [part.view_as(like) for part in tensor.reshape(-1).chunk(size)]


def _write(tensor: torch.Tensor, value: torch.Tensor) -> None:
    """Put a result into the script's tensor, unseen by autograd, as torch's groups do."""
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        tensor.detach().copy_(value)
