"""Hashes, captures, loads and transfers one worker's copy of the training state.

A transfer is a message with the size of the state's ``Description`` (or with the reason why there
is none), followed by that description and by each tensor, in pieces. It omits the tensors that the
receiver already holds. The sender reads its live tensors. The receiver loads only after the last
piece, so a broken link leaves its state intact, and the restore can read tied tensors repeatedly.

The *frozen base* consists of the parameters that were frozen at the start, if they are a large part
of the model. Ordinary steps do not read it. Each copy and each transfer compares checksums, so a
script may still change such a parameter. It leaves the base when a comparison finds the same new
value on all members, as with a moving average or a layer that was unfrozen.
"""

from __future__ import annotations

import itertools
import mmap
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
import xxhash
from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.errors import NEW_RUN_HINT, StateError
from reknit._utils.large_buffers import Buffer, anonymous
from reknit.checkpoint.codec import leaves, parse_dtype
from reknit.checkpoint.description import Description, StoredTensor, aligned
from reknit.worker.device.checksums import checksums, download_row_sums
from reknit.worker.device.copies import Downloads, on_device, raw, upload
from reknit.worker.device.generators import preserve_rng
from reknit.worker.device.streams import wait_for_device
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import one_line
from reknit.worker.process.memory import free_memory
from reknit.worker.ring.agreement import Position
from reknit.worker.ring.tracked import ACCUMULATION_KEY, Contents, Tracked
from reknit.worker.state.checkpoints.frozen_base import FrozenBase, remove_changed, select_base
from reknit.worker.state.checks.flips import Fingerprint
from reknit.worker.state.checks.levels import Level, worst_level
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.optimizers import parameter_names, parameters_of
from reknit.worker.state.items.parameter_groups import restore_groups
from reknit.worker.state.items.restore import Restorer, RestoreSource
from reknit.worker.state.snapshots.contents import CapturedState, digest
from reknit.worker.state.snapshots.memory import headroom
from reknit.worker.state.tensors.dtensors import shard_identity

from .shared_objects import hash_shared_objects

if TYPE_CHECKING:
    from reknit.worker.ring.gradients.step_gradients import StepGradients

RING = "ring.steps"  # The item that holds what only ring mode needs in order to resume.
SKETCH_REGIONS = 8
PIECE_BYTES = 2**20

_ADAM_MOMENTS = "exp_avg", "exp_avg_sq"
_TRAINED = -1  # In place of the checksum of a parameter in the base that a step has trained.
_REGION_BYTES = 64
_SPREAD_PARTS = 7  # With a prime, the same tensor of several layers falls into different parts.
_LARGEST_ELEMENT_BYTES = 16
_NUMPY_DTYPES = (torch.float32, torch.int64, torch.bool)  # The common dtypes of buffers.


class _Moments(NamedTuple):
    """Tensors that will become an optimizer's state for one parameter."""

    optimizer: torch.optim.Optimizer
    weight: torch.Tensor
    tensors: dict[str, torch.Tensor]


class Replica:
    """The state that all workers share. ``notify`` prints a line on the main process.

    Attributes:
        base: The parameters in the frozen base. This is equal on all members.
        base_seconds: How long the latest `base_digest` has taken.
        flipped: The parameters in which the latest `base_digest` has found a flipped bit.
        received: The state that `load_state` has kept, unless another one has been loaded since.
    """

    def __init__(
        self,
        tracked: Tracked,
        gradients: StepGradients,
        downloads: Downloads,
        notify: Callable[[str], None],
    ) -> None:
        self.tracked = tracked
        self._gradients = gradients
        self._downloads = downloads
        self._notify = notify
        # A parameter that is not finite before the first step is assumed to be a mask.
        self._masks = [name for name, weight in tracked.parameters() if worst_level([weight])]
        sizes = {name: weight.nbytes for name, weight in tracked.parameters()}
        frozen = sizes.keys() - dict(tracked.trained())
        self.base: FrozenBase = dict.fromkeys(select_base(sizes, frozen))
        self._base_checksums: dict[str, int] = {}  # From the latest `base_digest`.
        self._fingerprints: dict[str, Fingerprint] = {}
        self.base_seconds = 0.0
        self.flipped: list[str] = []
        self.received: ReceivedState | None = None
        self._reserved: Buffer | None = None  # For the next state that is received.
        self._reserved_moments: list[_Moments] = []
        self._version = (0, 0)  # That of the modules and the base, when `_parameters` was listed.
        self._parameters: list[torch.Tensor] = []  # Outside the base.
        # The results of `_on_host` for the digest in progress.
        self._host_parameters: list[torch.Tensor] = []
        self._host_buffers: list[torch.Tensor] = []
        # The bytes of the host parameters, which are reused as long as they are views.
        self._bytes: list[memoryview] = []
        self._halves: list[memoryview] = []
        self._addresses: list[int] = []

    def shrink_base(self, *, was_compared: bool) -> None:
        """After a commit, remove the parameters that a comparison has found to be changed."""
        self._release_memory()  # This worker has needed no transfer.
        if was_compared and self.base:
            remove_changed(self.base, self._base_checksums.items())
        for name in self.base.keys() & self._gradients.names:
            if self.base[name] == _TRAINED:  # The run does not verify its weights.
                del self.base[name]
            else:
                self.base[name] = _TRAINED

    @property
    def has_trained_base(self) -> bool:
        """Whether a parameter must leave the base. A last comparison dates any flipped bit."""
        return _TRAINED in self.base.values()

    def _select(self, *, in_base: bool) -> list[torch.Tensor]:
        return [each for name, each in self.tracked.parameters() if (name in self.base) == in_base]

    def base_digest(self) -> int:
        """Return a hash of the frozen base, or 0 if there is none. This waits for the device."""
        self.flipped = []
        if not self.base:
            return 0
        started = time.monotonic()
        weights = {name: each for name, each in self.tracked.parameters() if name in self.base}
        self._base_checksums = dict(zip(weights, checksums(list(weights.values())), strict=True))
        self.base_seconds = time.monotonic() - started
        for name, weight in weights.items():
            fingerprint = self._fingerprints.get(name)
            if self.base[name] is None:
                self._fingerprints[name] = Fingerprint(weight)
            elif fingerprint and self.base[name] == self._base_checksums[name]:
                fingerprint.renew(weight)
            elif fingerprint and self.base[name] != _TRAINED and fingerprint.shows_flip(weight):
                self.flipped.append(name)
        return digest(list(self._base_checksums.values()))

    def accept_flip(self) -> None:
        """Attribute the changes of `flipped` to the script."""
        while self.flipped:
            del self._fingerprints[self.flipped.pop()]

    def start_digest(self) -> None:
        """Start to hash the other weights on their devices. Wait for the downloads afterward."""
        version = self.tracked.rescan_modules(quickly=True), len(self.base)
        if version != self._version:
            self._version = version
            self._parameters = self._select(in_base=False)
        self._host_parameters = self._on_host(self._parameters)
        self._host_buffers = self._on_host(
            [buffer for _, buffer in self._gradients.buffers.committed]
        )

    def _on_host(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Replace each tensor on an accelerator with its row sums, which are far smaller."""
        remote = [_in_memory_order(tensor) for tensor in tensors if not tensor.is_cpu]
        if not remote:
            return tensors
        sums = iter(download_row_sums(remote, self._downloads, has_free_memory=True))
        return [tensor if tensor.is_cpu else next(sums) for tensor in tensors]

    def weights_digest(self) -> tuple[int, int, int]:
        """Hash those weights and the committed buffers. See `Digests` for the sketch and spread.

        Returns:
            The hash, the sketch and the spread. The first two are never 0.
        """
        if [tensor.data_ptr() for tensor in self._host_parameters] != self._addresses:
            arrays = [raw(_in_memory_order(tensor)) for tensor in self._host_parameters]
            self._addresses = [array.ctypes.data for array in arrays]
            self._bytes = [array.data for array in arrays]
            self._halves = [half for data in self._bytes for half in _halves(data)]
        hashers = [xxhash.xxh3_64() for _ in range(_SPREAD_PARTS)]
        turns = itertools.cycle(hashers)
        for data, hasher in zip(self._halves, turns, strict=False):
            hasher.update(data)
        for buffer, hasher in zip(self._host_buffers, turns, strict=False):
            # `raw` returns the same bytes, but takes longer than hashing a typical buffer.
            is_common = buffer.dtype in _NUMPY_DTYPES
            hasher.update((buffer.numpy(force=True).ravel() if is_common else raw(buffer)).data)
        parts = [hasher.digest() for hasher in hashers]
        spread = int.from_bytes(part[0] for part in parts)
        return xxhash.xxh3_64_intdigest(b"".join(parts)) or 1, self._sketch() or 1, spread

    def _sketch(self) -> int:
        """Hash small regions, which are spread over the trained parameters, to one byte each.

        A flipped bit changes at most one byte, whereas a different update changes nearly all.
        """
        trained = [
            (data, _REGION_BYTES if parameter.is_cpu else torch.int64.itemsize)  # One row sum.
            for parameter, data in zip(self._parameters, self._bytes, strict=True)
            if parameter.requires_grad and data
        ]
        sketch = bytearray()
        for region in range(SKETCH_REGIONS if trained else 0):
            data, size = trained[region * len(trained) // SKETCH_REGIONS]
            start = len(data) // SKETCH_REGIONS * region
            start -= start % size
            sketch.append(xxhash.xxh3_64_intdigest(data[start : start + size]) & 0xFF)
        return int.from_bytes(sketch)

    def optimizer_digest(self) -> int:
        """Return a hash of the optimizers' tensors, or 0 if they cannot be serialized."""
        with preserve_rng():  # A `state_dict()` may draw numbers.
            contents = Contents(self.tracked.optimizers())
        return 0 if contents.problems else _digest(contents.tensors, {})

    def object_digests(self) -> tuple[tuple[str, int], ...]:
        """Return the names and hashes of the other objects that must be equal on all workers."""
        return tuple(sorted(hash_shared_objects(self.tracked).items()))

    def state_digest(self, *, only_trained: bool = False) -> int:
        """Return a nonzero hash of all that is declared and can be serialized, except caches.

        ``only_trained`` selects the modules and optimizers. Other items, such as the elapsed time,
        may differ between runs that have the same result.
        """
        tracked = self.tracked
        items: dict[str, Any] = tracked.optimizers() if only_trained else tracked.other_items()
        if not only_trained:
            items |= tracked.settings.schedulers.undeclared
        items.update(tracked.parameters())
        items |= {name: buffer for name, buffer in tracked.buffers() if name not in tracked.caches}
        with preserve_rng():
            contents = Contents(items)
        # An optimizer's state refers to the parameters by their positions in the groups.
        return _digest(contents.tensors, contents.values | tracked.groups())

    def find_nonfinite_parameter(self, position: Position) -> str:
        """Return the name of a trained parameter with NaN or a harmful infinity, if any."""
        for name, weight in self.tracked.trained():
            level = worst_level([weight])
            # While the steps are finite, a new infinity may also be a mask.
            if level is Level.NAN or (level and position.was_nonfinite and name not in self._masks):
                return name
        return ""

    def is_finite(self) -> bool:
        """Return whether the state is good to resume from. Buffers and masks may contain Inf."""
        tracked = self.tracked
        weights: dict[str, torch.Tensor] = dict(tracked.parameters())
        for name in self.base:  # NaN in the base would soon reach the trained weights.
            weights.pop(name, None)
        masks = [weights.pop(name, None) for name in self._masks]
        masks += [buffer for _, buffer in tracked.buffers()]
        return worst_level(weights.values()) is Level.FINITE and worst_level(masks) < Level.NAN

    def wait_for_devices(self) -> None:
        """Wait for all streams, because the script may update its state on any of them."""
        items = self.tracked.items
        for device in {items.device(), *(weight.device for weight in items.parameters())}:
            if device and device.type not in ("cpu", "meta"):
                wait_for_device(device)

    def capture(self, *, with_checksums: bool = True) -> CapturedState:
        """Describe the state, or raise `StateError` if it cannot be saved."""
        tracked = self.tracked
        if with_checksums:
            self.wait_for_devices()
        tracked.check_optimizer_parameters()
        if tracked.unresumable_reason:
            raise StateError(tracked.unresumable_reason)
        values = {
            name: item
            for name, item in tracked.items.values.items()
            if name not in tracked.generators
        }
        values[RING] = {
            "signature": tracked.signature(),
            "initially_trained": tracked.initially_trained,
            "initial_groups": tracked.initial_groups,
            "schedule_functions": tracked.schedule_functions.describe(),
            **tracked.settings.state_dict(),
            "caches": sorted(tracked.caches),
            "base": self.base,
        }
        captured = capture(tracked.items, values, gradients=False)
        base = {captured.indices.get(shard_identity(each)) for each in self._select(in_base=True)}
        entries = captured.with_checksums() if with_checksums else captured.description.tensors
        tensors = tuple(replace(each, in_base=index in base) for index, each in enumerate(entries))
        captured.description = replace(captured.description, tensors=tensors)
        return captured

    def load(self, saved: RestoreSource, *, is_repeated: bool = False) -> None:
        """Load a captured state without changing ``.grad``, or raise `StateError`.

        With ``is_repeated``, only the tensors that differ from the captured ones are replaced.
        """
        self.received = None
        self._release_memory()
        tracked = self.tracked
        description = saved.description
        if RING not in description.items:
            raise StateError("the checkpoint was written in restart mode", hint=NEW_RUN_HINT)
        if tracked.items.device() is None:  # The run may have started on accelerators.
            tensors = [
                replace(stored, device="cpu", device_offset=0) for stored in description.tensors
            ]
            saved.description = replace(description, tensors=tuple(tensors))
        names = _names_to_load(tracked, description)
        restorer = Restorer(tracked.items, saved)
        metadata = restorer.decode_item(RING)
        if is_repeated:
            restorer.assume_restored(names)
        _check_parameters(tracked, metadata["signature"])
        for name in description.optimizers.keys() & tracked.optimizers():
            groups = description.optimizers[name].groups
            _restore_groups(tracked, name, groups, metadata["initial_groups"].get(name))
        # Version 0.6.0 did not save them.
        tracked.schedule_functions.restore(metadata.get("schedule_functions", ()))

        # The restore sets `requires_grad`, so that a layer that was unfrozen in step 1000 remains
        # so. It must not undo an edit of the script that freezes other layers from the start.
        edited = [
            (parameter, parameter.requires_grad)
            for name, parameter in tracked.parameters()
            if tracked.initially_trained.get(name) != metadata["initially_trained"].get(name)
        ]
        restorer.restore(names, is_true_on_all=bool)
        for parameter, requires_grad in edited:
            parameter.requires_grad_(requires_grad)
        tracked.settings.load_state_dict(metadata)
        tracked.caches = set(metadata["caches"])
        self.base = dict(metadata.get("base", self.base))  # Version 0.5.0 did not save it.
        self.flipped = []
        self._fingerprints = {
            name: Fingerprint(weight) for name, weight in tracked.parameters() if name in self.base
        }
        self._version = (0, 0)

    def reserve_memory(self) -> None:
        """Allocate the pages that a transfer will probably fill, which is slow."""
        tracked = self.tracked
        trained = [weight for _, weight in tracked.trained()]
        size = sum(weight.nbytes for weight in self._select(in_base=False))
        size += sum(buffer.nbytes for _, buffer in tracked.buffers())
        optimizers = tracked.optimizers().values()
        if any(isinstance(each, torch.optim.Adam | torch.optim.AdamW) for each in optimizers):
            size += len(_ADAM_MOMENTS) * sum(weight.nbytes for weight in trained)
        size += headroom(size) + PIECE_BYTES
        if 2 * size > free_memory():  # The estimate may be too high.
            return
        with suppress(StateError):
            self._reserved = _allocate(size)
            self._reserved[:: mmap.PAGESIZE] = 0
        # The weights may be a private mapping of their file, whose pages a write copies.
        on_host = set(filter(_is_plain_on_host, trained))
        for weight in on_host:
            raw(weight)[:: mmap.PAGESIZE] += 0
        self._reserved_moments = [
            _Moments(optimizer, weight, {key: torch.zeros_like(weight) for key in _ADAM_MOMENTS})
            for optimizer in optimizers
            if type(optimizer) in (torch.optim.Adam, torch.optim.AdamW)
            for weight in parameters_of(optimizer)
            if weight in on_host and weight not in optimizer.state
        ]

    def _release_memory(self) -> None:
        self._reserved = None
        self._reserved_moments = []

    def _take_memory(self, size: int) -> Buffer:
        if self._reserved is not None and len(self._reserved) < size:
            self._reserved = None
        reserved, self._reserved = self._reserved, None
        return _allocate(size) if reserved is None else reserved

    def held_tensors(self) -> dict[int, torch.Tensor]:
        """Return the live tensors that a transfer can omit, by a digest of name and contents."""
        try:
            captured = self.capture()
        except Exception:  # noqa: BLE001 - A `state_dict()` may fail before the first step.
            return {}
        pairs = zip(captured.description.tensors, captured.tensors, strict=True)
        return {_key(stored): live for stored, live in pairs}

    def copy_state(self) -> ReceivedState:
        """Copy the state to host memory, except for the frozen base, or raise `StateError`."""
        captured = self.capture()
        pairs = zip(captured.description.tensors, captured.tensors, strict=True)
        base = {_key(stored): live for stored, live in pairs if stored.in_base}
        return ReceivedState(_pieces(captured, base).__next__, base)

    def send_state(
        self, send: Callable[[bytes | memoryview], None], omitted: Collection[int] = ()
    ) -> None:
        """Send the state to a peer's `load_state`. The pieces may be views of live tensors."""
        try:
            captured = self.capture()
        except Exception as error:  # noqa: BLE001 - The members can continue without the receiver.
            problem = f"the state cannot be transferred: {one_line(error)}"
            self._notify(problem)
            send(msgpack_codec.encode(problem))
            return
        base = [stored for stored in captured.description.tensors if stored.in_base]
        if replaced := [stored.path for stored in base if _key(stored) not in omitted]:
            script_misuse.print_notice(
                f"warning: this worker replaces the frozen {replaced[0]} of another worker, which "
                "differs; unless the script changes it or initializes it randomly, the workers "
                "have loaded different weights"
            )
        for piece in _pieces(captured, omitted):
            send(piece)

    def load_state(
        self,
        receive: Callable[[], bytes | memoryview],
        omitted: Mapping[int, torch.Tensor] = {},
        *,
        compare: bool,
        keep: bool = False,
    ) -> list[str]:
        """Receive and load a peer's state. With ``compare``, describe the scalars that differed.

        ``omitted`` has this worker's own copies of the tensors that the peer does not send. With
        ``keep``, the state can be loaded again before the script's first micro-batch.
        """
        self.received = None
        received = ReceivedState(receive, omitted, self._take_memory)
        differences = []
        own = Contents(self.tracked.other_items()).values if compare else {}
        for name, (_, state, *_) in received.description.items.items():
            for path, theirs in leaves(state, name):
                ours = own.get(path, theirs)
                # Only scalars are not encoded as lists. Unlike two NaNs, their strings are equal.
                if not isinstance(ours, list | bytes) and str(ours) != str(theirs):
                    differences.append(f"{path} is {ours} here and {theirs} there")
        # A restore fills the tensors that an optimizer has, and drops those that were not saved.
        for optimizer, weight, moments in self._reserved_moments:
            optimizer.state.setdefault(weight, moments)
        self.load(received)
        if keep:
            self.received = received
        return differences


class ReceivedState:
    """A peer's state in host memory, as a source for a restore."""

    resized = False

    def __init__(
        self,
        receive: Callable[[], bytes | memoryview],
        omitted: Mapping[int, torch.Tensor] = {},
        allocate: Callable[[int], Buffer] | None = None,
    ) -> None:
        header = msgpack_codec.decode(receive(), int | str)
        if isinstance(header, str):
            raise StateError(header)
        description = msgpack_codec.decode(_fill(_allocate(header), receive), Description)
        # The omitted tensors of the frozen base stay where they are, by path. Others are copied.
        self._in_place: dict[str, torch.Tensor] = {}
        tensors = []
        size = 0
        for stored in description.tensors:
            tensors.append(replace(stored, offset=size))
            if stored.in_base and _key(stored) in omitted:
                self._in_place[stored.path] = omitted[_key(stored)]
            else:
                size += aligned(stored.size)
        self.description = replace(description, tensors=tuple(tensors))
        self._memory = (allocate or _allocate)(size)
        for stored in tensors:
            if _key(stored) not in omitted:
                _fill(self._bytes_of(stored), receive)
            elif not stored.in_base:
                self._bytes_of(stored)[:] = raw(omitted[_key(stored)])

    def _bytes_of(self, stored: StoredTensor) -> Buffer:
        return self._memory[stored.offset : stored.offset + stored.size]

    def _read_into(self, stored: StoredTensor, target: torch.Tensor) -> None:
        """Copy a received tensor into one of the same shape."""
        if (own := self._in_place.get(stored.path)) is not None:
            # For example, a hook of `load_state_dict` or a Trainer's callback may overwrite it.
            if checksums([own]) != [stored.checksum]:
                raise StateError(
                    f"the script has changed the frozen {stored.path} during a join or a restore",
                    hint="change that tensor only before the training or inside a step",
                )
            if shard_identity(own) != shard_identity(target):
                target.detach().copy_(own)
        elif stored.size:
            values = torch.frombuffer(self._bytes_of(stored), dtype=parse_dtype(stored.dtype))
            upload(target.detach(), values.view(stored.shape))

    def read_all(self, targets: Iterable[tuple[StoredTensor, torch.Tensor]]) -> None:
        """Copy several received tensors."""
        for stored, target in targets:
            self._read_into(stored, target)


def _pieces(captured: CapturedState, omitted: Collection[int]) -> Iterator[bytes | memoryview]:
    """Yield the messages of a transfer."""
    description = bytearray(msgpack_codec.encode(captured.description))
    yield msgpack_codec.encode(len(description))
    pairs = zip(captured.description.tensors, captured.tensors, strict=True)
    tensors = [live for stored, live in pairs if _key(stored) not in omitted]
    pieces = (
        on_device(tensor, start, min(start + PIECE_BYTES, tensor.nbytes))
        for tensor in (torch.frombuffer(description, dtype=torch.uint8), *tensors)
        for start in range(0, tensor.nbytes, PIECE_BYTES)
    )
    # An accelerator downloads the next piece while the previous one is sent.
    downloads = Downloads()
    ready = next(pieces)  # The description is in host memory.
    for piece in pieces:
        downloads.wait()
        started = downloads.start(piece)
        yield raw(ready).data
        ready = started
    downloads.wait()
    yield raw(ready).data


def _is_plain_on_host(weight: torch.Tensor) -> bool:
    return type(weight) is torch.nn.Parameter and weight.is_cpu and weight.is_contiguous()


def _key(stored: StoredTensor) -> int:
    return digest(stored.path, stored.dtype, stored.shape, stored.checksum)


def _allocate(size: int) -> Buffer:
    try:
        # A loader process that inherited the memory would keep it allocated for a whole epoch.
        return np.frombuffer(anonymous(size), np.uint8, size)
    except (OSError, OverflowError) as error:
        raise StateError(
            f"failed to allocate {size} bytes of host memory for the state",
            hint="a joining worker needs free memory for one copy of the model and the optimizer",
        ) from error


def _fill(buffer: Buffer, receive: Callable[[], bytes | memoryview]) -> memoryview:
    for start in range(0, len(buffer), PIECE_BYTES):
        buffer.data[start : start + PIECE_BYTES] = receive()
    return buffer.data


def _in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """Permute a tensor such as one with ``channels_last``, so that reading it needs no copy."""
    if tensor.is_contiguous():
        return tensor
    return tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))


def _halves(data: memoryview) -> tuple[memoryview, memoryview]:
    """Split a tensor's bytes, so that a change of the whole tensor does not resemble a flip."""
    middle = len(data) // 2
    middle -= middle % _LARGEST_ELEMENT_BYTES
    return data[:middle], data[middle:]


def _digest(tensors: dict[str, torch.Tensor], values: dict[str, Any]) -> int:
    by_path = values | dict(zip(tensors, checksums(list(tensors.values())), strict=True))
    # Loading a state may change the order of its keys.
    return xxhash.xxh3_64_intdigest(repr(sorted(by_path.items())).encode()) or 1


def _names_to_load(tracked: Tracked, description: Description) -> set[str]:
    """Return the saved items. A resume may add or remove plain values and the accumulation."""
    values = tracked.items.plain_values().keys()
    objects = tracked.items.values.keys() - values - tracked.generators.keys()
    saved = {name for name in description.items if "." not in name}
    saved -= {ACCUMULATION_KEY} - objects
    saved_objects = {
        name for name in saved if description.items[name][0] not in ("value", "declared value")
    }
    if (saved_objects ^ objects) - {ACCUMULATION_KEY}:
        raise StateError(
            f"the saved state contains {sorted(saved)}, but the script declares "
            f"{sorted(values | objects)}"
        )
    for name in sorted(values - saved):
        script_misuse.warn_once(
            f"absent {name}", f"the saved state does not contain {name}, which keeps its value"
        )
    return saved


def _check_parameters(tracked: Tracked, saved: dict[str, str]) -> None:
    """Reject mismatched parameters, which ``load_state_dict`` would cast or overwrite twice."""
    signature = tracked.signature()
    for name, kind, _, _, tensor in tracked.tensor_locations():
        if kind != "parameter" or signature.get(name) == saved.get(name):
            continue
        if name not in saved:
            raise StateError(
                f"the saved state does not contain {name}",
                hint="either the state belongs to a different model, or the script added, "
                "replaced, pruned or parametrized a layer during training, which a new worker does "
                "not repeat; make such changes before ring.steps, and to prune later, call "
                "torch.nn.utils.prune.identity there (see docs/how-to/ring-recipes.md)",
            )
        if name not in signature:
            status = "None" if tensor is None else "tied to a different parameter"
            raise StateError(f"{name} is {status} in the model, but not in the saved state")
        raise StateError(
            f"{name} is {signature[name]} in the model, but {saved[name]} in the saved state"
        )


def _restore_groups(
    tracked: Tracked, name: str, groups: list[list[str]], initial: list[list[str]] | None
) -> None:
    """Give an optimizer its saved ``groups``, if it has started with the same ``initial`` ones."""
    current = tracked.groups()[name]
    if current == groups:
        return
    saved_names = [member for group in groups for member in group]
    own_initial = tracked.initial_groups.get(name, [])
    if not initial or list(map(set, initial)) != list(map(set, own_initial)):
        names = [member for group in current for member in group]
        # `load_state_dict` reports different lengths, but would mix up the parameters' states.
        for found, expected in zip(names, saved_names, strict=False):
            if found != expected and len(names) == len(saved_names):
                raise StateError(
                    f"the parameters of {name} are in a different order than in the saved state: "
                    f"found {found or 'a tensor'}, expected {expected or 'a tensor'}",
                    hint="create the optimizer's parameter groups in the same order as the run "
                    "that saved the state",
                )
        return
    restore_groups(name, tracked.non_modules[name], groups, parameter_names(tracked.modules))
