"""Tests that serialization preserves the bits, names and containers of tracked state."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from reknit._utils.errors import StateError, WireError
from reknit.checkpoint.codec import parse_dtype
from reknit.checkpoint.description import ITEM_BYTES
from reknit.checkpoint.ring_format import Layout
from reknit.worker.ring.replica.serialization import capture, differences, load
from reknit.worker.ring.replica.tracked import Tracked
from support.worker.flat_state import copy_out, describe
from support.worker.sent_state import flat, send, small, train, two_groups

# Modules


class EveryTensor(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        for name in ITEM_BYTES:
            dtype = parse_dtype(name)
            for shape in ((), (0, 3), (5,), (3, 4)):
                raw = torch.randint(0, 256, (*shape, ITEM_BYTES[name]), dtype=torch.uint8)
                if dtype is torch.bool:
                    raw = raw % 2
                value = (
                    raw.view(dtype).reshape(shape)
                    if raw.numel()
                    else torch.empty(shape, dtype=dtype)
                )
                self.register_buffer(f"{name}_{len(shape)}_{value.numel()}", value)
        self.turned = nn.Parameter(torch.randn(4, 3).t())
        self.strided = nn.Parameter(torch.randn(10)[::2])
        self.frozen = nn.Parameter(torch.randn(2), requires_grad=False)
        self.channels_last = nn.Parameter(
            torch.randn(1, 2, 3, 3).to(memory_format=torch.channels_last)
        )
        self.register_buffer("expanded", torch.randn(1, 3).expand(2, 3))
        self.register_buffer("conjugated", torch.randn(2, dtype=torch.complex64).conj())
        self.register_buffer("nothing", None)


def raw(tensor: torch.Tensor) -> bytes:
    whole = tensor.detach().resolve_conj().contiguous().view(-1)
    return whole.view(torch.uint8).numpy().tobytes() if whole.numel() else b""


@pytest.mark.filterwarnings("ignore:ComplexHalf")
def test_every_dtype_and_layout_round_trips_bitwise() -> None:
    donor, receiver = EveryTensor(1), EveryTensor(2)
    layout = send(Tracked(model=donor), Tracked(model=receiver))
    theirs = {**dict(donor.named_parameters()), **dict(donor.named_buffers())}
    ours = {**dict(receiver.named_parameters()), **dict(receiver.named_buffers())}
    assert theirs.keys() == ours.keys()
    for name, tensor in theirs.items():
        assert ours[name].dtype == tensor.dtype, name
        assert ours[name].shape == tensor.shape, name
        assert raw(ours[name]) == raw(tensor), name
    assert not receiver.frozen.requires_grad
    assert all(entry.offset % 64 == 0 for entry in layout.entries)


def test_serialized_bytes_do_not_depend_on_previous_memory_contents() -> None:
    tracked = Tracked(model=small(0))
    layout = describe(tracked)
    first, second = bytearray(b"\x00" * layout.total), bytearray(b"\xff" * layout.total)
    copy_out(tracked, layout, first)
    copy_out(tracked, layout, second)
    assert first == second


def test_parameters_are_changed_in_place_and_keep_their_gradients() -> None:
    donor, receiver = small(1), small(2)
    receiver(torch.randn(4, 3)).sum().backward()
    before = {
        name: (id(p), p.grad.clone())
        for name, p in receiver.named_parameters()
        if p.grad is not None
    }
    send(Tracked(model=donor), Tracked(model=receiver))
    for name, parameter in receiver.named_parameters():
        assert id(parameter) == before[name][0]
        assert parameter.grad is not None
        assert torch.equal(parameter.grad, before[name][1])


class Counting(nn.Module):
    """A module that reassigns its buffers in forward, as many models do."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("count", torch.zeros((), dtype=torch.int64))
        self.register_buffer("mean", torch.zeros(1), persistent=False)
        self.register_buffer("late", None)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.count = self.count + 1
        self.mean = torch.cat([self.mean, x.mean().view(1)])
        self.late = x.detach().sum()
        if not hasattr(self, "lazy"):
            self.register_buffer("lazy", x.detach().clone(), persistent=False)
        return self.norm(x)


def test_buffers_assigned_in_forward_are_transferred() -> None:
    donor, receiver = Counting(), Counting()
    for i in range(30):
        torch.manual_seed(i)
        donor(torch.randn(4, 3))
    send(Tracked(model=donor), Tracked(model=receiver))
    for name, buffer in donor.named_buffers():
        assert torch.equal(dict(receiver.named_buffers())[name], buffer), name
    assert receiver.count.item() == 30
    assert receiver.mean.shape == (31,)
    assert receiver._non_persistent_buffers_set == {"mean", "lazy"}
    receiver(torch.randn(4, 3))


def test_tied_weights_are_serialized_once_and_stay_tied() -> None:
    def tied() -> nn.Module:
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        model[1].weight = model[0].weight
        return model

    donor, receiver = tied(), tied()
    layout = send(Tracked(model=donor, same=donor), Tracked(model=receiver, same=receiver))
    assert len(layout.entries) == 3
    assert receiver[1].weight is receiver[0].weight
    assert torch.equal(receiver[0].weight, donor[0].weight)
    assert layout.signature == (
        "model.0.weight float32 (4, 4)",
        "model.0.bias float32 (4,)",
        "model.1.bias float32 (4,)",
    )


def test_weights_tied_only_in_receiver_are_rejected() -> None:
    donor = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    receiver = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    receiver[1].weight = receiver[0].weight
    with pytest.raises(StateError, match=r"model\.1\.weight is tied"):
        send(Tracked(model=donor), Tracked(model=receiver))


class Remembering(nn.Linear):
    def __init__(self) -> None:
        super().__init__(2, 2)
        self.seen: dict[str, Any] = {}

    def get_extra_state(self) -> Any:
        return {"seen": self.seen, "tensor": torch.arange(3)}

    def set_extra_state(self, state: Any) -> None:
        self.seen = state["seen"]
        assert torch.equal(state["tensor"], torch.arange(3))


def test_extra_state_of_modules_is_transferred() -> None:
    donor, receiver = nn.Sequential(Remembering()), nn.Sequential(Remembering())
    donor[0].seen = {"words": ("a", 2**70)}
    send(Tracked(model=donor), Tracked(model=receiver))
    assert receiver[0].seen == {"words": ("a", 2**70)}


@pytest.mark.parametrize(
    ("donor", "receiver", "text"),
    [
        (
            nn.Linear(2, 3),
            nn.Linear(3, 2),
            r"model\.weight is float32 \(2, 3\) .* but float32 \(3, 2\)",
        ),
        (nn.Linear(2, 3), nn.Linear(2, 3).bfloat16(), r"model\.weight is bfloat16"),
        (nn.Linear(2, 3), nn.Linear(2, 3, bias=False), r"model\.bias is None in the model"),
        (nn.Linear(2, 3, bias=False), nn.Linear(2, 3), r"does not contain model\.bias"),
        (nn.Sequential(nn.Linear(2, 3)), nn.Linear(2, 3), r"does not contain model\.weight"),
    ],
)
def test_mismatched_model_is_rejected_before_any_change(
    donor: nn.Module, receiver: nn.Module, text: str
) -> None:
    before = {name: p.clone() for name, p in receiver.named_parameters()}
    with pytest.raises(StateError, match=text):
        send(Tracked(model=donor), Tracked(model=receiver))
    assert all(torch.equal(p, before[name]) for name, p in receiver.named_parameters())


def test_saved_layer_that_the_model_lacks_is_rejected() -> None:
    donor, receiver = (
        nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1)),
        nn.Sequential(nn.Linear(2, 3)),
    )
    with pytest.raises(StateError, match=r'Unexpected key.*"1\.weight"'):
        send(Tracked(model=donor), Tracked(model=receiver))


def test_different_tracked_names_are_rejected() -> None:
    with pytest.raises(StateError, match=r"contains \['model'\], .* declares \['net'\]"):
        send(Tracked(model=small(0)), Tracked(net=small(0)))


def test_lazy_and_meta_parameters_are_named_in_error() -> None:
    with pytest.raises(StateError, match=r"model\.weight is an uninitialized parameter"):
        describe(Tracked(model=nn.LazyLinear(3)))
    with pytest.raises(StateError, match=r"model\.weight is on the meta device"):
        describe(Tracked(model=nn.Linear(2, 2, device="meta")))


def test_invalid_name_is_rejected() -> None:
    with pytest.raises(StateError, match="invalid name"):
        Tracked(**{"a.b": small(1)})


def test_optimizer_over_untracked_tensors_is_rejected() -> None:
    model, hidden = small(0), nn.Linear(2, 5)
    optimizer = torch.optim.SGD([*model.parameters(), *hidden.parameters()], lr=0.1)
    with pytest.raises(StateError, match=r"no tracked module: group 0, index 6, float32 \(5, 2\)"):
        describe(Tracked(model=model, optimizer=optimizer))


class Custom:
    """A user-defined stateful object with tensors and containers."""

    def __init__(self, value: int) -> None:
        self.value = value
        self.tensor = torch.full((2, 2), float(value))

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value, "tensor": self.tensor, ("key", 1): [{self.value}, None]}

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        assert state["key", 1] == [{state["value"]}, None]
        self.value, self.tensor = state["value"], state["tensor"]


class Broken(Custom):
    def load_state_dict(self, state: dict[Any, Any]) -> None:
        raise KeyError("nope")


def test_custom_objects_are_transferred_and_load_errors_name_them() -> None:
    receiver = Custom(2)
    send(Tracked(thing=Custom(7)), Tracked(thing=receiver))
    assert receiver.value == 7
    assert torch.equal(receiver.tensor, torch.full((2, 2), 7.0))
    with pytest.raises(StateError, match=r"failed to restore thing: KeyError: 'nope'"):
        send(Tracked(thing=Custom(7)), Tracked(thing=Broken(1)))


def test_empty_state_round_trips() -> None:
    layout = send(Tracked(), Tracked())
    assert layout.total == 0


# Layouts


def test_only_parameters_and_optimizer_state_are_steady() -> None:
    model = small(0)
    optimizer = two_groups(model)
    train(model, optimizer, 1)
    captured = capture(Tracked(m=model, o=optimizer, c=Custom(1)))
    steady = {
        entry.path for entry, s in zip(captured.layout.entries, captured.steady, strict=True) if s
    }
    assert all(p.startswith("o.") or p.endswith((".weight", ".bias")) for p in steady)
    rest = {entry.path for entry in captured.layout.entries} - steady
    assert rest == {"m.1.running_mean", "m.1.running_var", "m.1.num_batches_tracked", "c.tensor"}


def test_copy_rejects_changed_layout_or_small_memory() -> None:
    model = small(0)
    optimizer = two_groups(model)
    tracked = Tracked(m=model, o=optimizer)
    layout = describe(tracked)
    train(model, optimizer, 1)
    with pytest.raises(StateError, match="changed its layout"):
        copy_out(tracked, layout, bytearray(layout.total))
    with pytest.raises(StateError, match="buffer has 10 bytes"):
        copy_out(tracked, describe(tracked), bytearray(10))


def test_corrupted_layout_is_rejected() -> None:
    tracked = Tracked(m=small(0))
    layout, data = flat(tracked)
    with pytest.raises(WireError):
        Layout.decode(layout.encode()[:-3])
    first = layout.entries[0]
    for entry, text in [
        (_moved(first, 64), "invalid offset"),
        (_moved(first, 32), "invalid offset"),
    ]:
        bad = Layout(
            entries=(entry, *layout.entries[1:]),
            skeleton=layout.skeleton,
            total=layout.total,
            signature=layout.signature,
        )
        with pytest.raises(StateError, match=text):
            load(tracked, bad, data)
    with pytest.raises((WireError, StateError)):
        load(
            tracked,
            Layout(entries=layout.entries, skeleton=b"\x93\x01\x02\x03", total=layout.total),
            data,
        )


def _moved(entry: Any, offset: int) -> Any:
    return type(entry)(entry.path, entry.dtype, entry.shape, offset, entry.size)


def test_parameters_and_buffers_have_an_entry_each() -> None:
    model = small(0)
    tracked = Tracked(model=model)
    names = [name for name, _ in (*tracked.parameters(), *tracked.buffers())]
    assert sorted(names) == sorted(entry.path for entry in describe(tracked).entries)
    assert tracked.signature() == describe(tracked).signature


def test_differences_omit_a_value_that_is_nan_in_both_states() -> None:
    layout = describe(Tracked(model=small(0), best=float("nan"), rate=0.1))
    tracked = Tracked(model=small(0), best=float("nan"), rate=0.2)
    assert differences(tracked, layout) == ["rate is 0.2 here and 0.1 there"]
