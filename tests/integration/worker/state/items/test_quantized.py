"""Layers and optimizers of bitsandbytes, which `make test-frameworks` installs."""

from __future__ import annotations

import importlib

import pytest
import torch
from torch import nn

from reknit._utils.errors import StateError, UsageError
from reknit.worker.device.copies import raw
from reknit.worker.restart.checks.flips import FlipCheck
from reknit.worker.ring.script.structure import Structure
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.checkpoints import frozen_base
from reknit.worker.state.checks.levels import Level, worst_level
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.restore import Restorer
from support.framework_jobs import require
from support.worker.sent_state import digest, replica_of, send

pytestmark = pytest.mark.slow

INPUT = torch.linspace(-1, 1, 256).view(2, 128)
FOUR_BITS = {
    "nf4": {"quant_type": "nf4", "compress_statistics": False},
    "fp4": {"quant_type": "fp4", "compress_statistics": False},
    "double": {"quant_type": "nf4", "compress_statistics": True},
    "bf16 storage": {"quant_type": "nf4", "quant_storage": torch.bfloat16},
    "bf16 compute": {"quant_type": "fp4", "compute_dtype": torch.bfloat16},
}
KINDS = [*FOUR_BITS, "int8", "parametrized"]


@pytest.fixture(autouse=True)
def bnb():
    require("bitsandbytes")
    return importlib.import_module("bitsandbytes")


def create(kind, seed=0, *, repacks=False):
    bnb = importlib.import_module("bitsandbytes")
    torch.manual_seed(seed)
    if kind == "int8":
        base = bnb.nn.Linear8bitLt(128, 64, has_fp16_weights=False)
    elif kind == "parametrized":
        base = nn.Linear(128, 64)
        parametrize = importlib.import_module("bitsandbytes.nn.parametrize")
        parametrize.replace_parameter_4bit(base, "weight", compress_statistics=True)
    else:
        base = bnb.nn.Linear4bit(128, 64, **FOUR_BITS[kind])
        base.weight.data *= torch.rand(64, 1)  # The scales then differ widely.
        base.support_avx512bf16_for_cpu = repacks
    return nn.Sequential(base.to("cpu").requires_grad_(False), nn.Linear(64, 64))


def evaluate(model):
    with torch.no_grad():
        output = model.eval()(INPUT)
    model.train()
    return output


def prepared(model, **others):
    tracked = Tracked(model=model, **others)
    tracked.prepare(None)
    return tracked


@pytest.fixture
def small_base(monkeypatch):
    monkeypatch.setattr(frozen_base, "_MIN_BYTES", 0)
    monkeypatch.setattr(frozen_base, "_MIN_SHARE", 0)


@pytest.mark.parametrize("kind", KINDS)
def test_evaluation_and_state_dict_change_nothing(kind):
    model = create(kind, repacks=True)
    tracked = prepared(model)
    structure = Structure(tracked)
    assert torch.equal(evaluate(model), evaluate(create(kind)))
    model.state_dict()
    assert not structure.find_change()
    assert digest(tracked) == digest(prepared(create(kind)))


@pytest.mark.parametrize("has_evaluated", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_transfer_repairs_another_base(kind, has_evaluated):
    model = create(kind, seed=1, repacks=True)
    sender, receiver = prepared(create(kind)), prepared(model)
    if has_evaluated:
        evaluate(model)
    send(sender, receiver)
    assert torch.equal(evaluate(model), evaluate(create(kind)))
    assert digest(receiver) == digest(sender)


@pytest.mark.usefixtures("small_base")
@pytest.mark.parametrize("names", [("absmax", "SCB"), ("0.weight", "original")])
@pytest.mark.parametrize("kind", KINDS)
def test_flipped_bit_in_a_scale_or_a_weight_is_found_in_both_modes(kind, names):
    tracked = prepared(create(kind))
    replica, flips = replica_of(tracked), FlipCheck(tracked.items)
    base, state = replica.base_digest(), replica.state_digest()
    raw(next(each for name, each in tracked.parameters() if name.endswith(names)))[0] ^= 1
    assert replica.base_digest() != base
    assert replica.state_digest() != state
    assert flips.find_flip({}).endswith(names)


@pytest.mark.usefixtures("small_base")
@pytest.mark.parametrize("kind", KINDS)
def test_weights_and_scales_are_part_of_the_frozen_base(kind):
    stored = replica_of(prepared(create(kind))).capture().description.tensors
    base = [each for each in stored if each.path.endswith(("0.weight", "absmax", "SCB"))]
    assert len(base) >= 2
    assert all(each.in_base for each in base)


@pytest.mark.parametrize(("saved", "live"), [("nf4", "fp4"), ("nf4", "double"), ("double", "nf4")])
def test_other_quantization_is_refused(saved, live):
    with pytest.raises(StateError, match=r"0\.weight is quantized as"):
        send(prepared(create(saved)), prepared(create(live)))


@pytest.mark.parametrize("was_saved", [False, True])
@pytest.mark.parametrize("kind", FOUR_BITS)
def test_weights_that_were_repacked_before_the_training_are_unpacked(kind, was_saved):
    model = create(kind, repacks=True)
    evaluate(model)
    if was_saved:
        model.state_dict()
    tracked, joiner = prepared(model), prepared(create(kind))
    assert tracked.signature() == joiner.signature()
    torch.testing.assert_close(evaluate(model), evaluate(create(kind)), rtol=0, atol=0.01)
    send(tracked, joiner)
    assert torch.equal(evaluate(joiner.modules["model"]), evaluate(model))


@pytest.mark.parametrize("kind", ["int8", "nf4"])
def test_bias_keeps_its_dtype_in_a_ring_if_the_input_has_another(kind):
    model, reference = create(kind), create(kind)
    tracked = prepared(model)
    before = digest(tracked)
    for _ in range(2):
        assert torch.equal(model[0](INPUT.bfloat16()), reference[0](INPUT.bfloat16()))
    assert digest(tracked) == before


def test_restore_gives_a_bias_its_saved_dtype():
    saved, live = create("bf16 compute"), create("bf16 compute")
    evaluate(saved)
    captured = capture(Items({"model": saved}), {"model": saved})

    class Source:
        description, resized = captured.description, False

        def read_into(self, stored, target):
            target.copy_(captured.tensors[self.description.tensors.index(stored)])

        def read_all(self, targets):
            for stored, target in targets:
                self.read_into(stored, target)

    Restorer(Items({"model": live}), Source()).restore(["model"])
    torch.testing.assert_close(live.state_dict(), saved.state_dict(), rtol=0, atol=0)


def test_packed_bytes_do_not_count_as_nan():
    weight = create("bf16 storage")[0].weight
    assert weight.isnan().any()
    assert worst_level([weight]) is Level.FINITE


@pytest.mark.filterwarnings("ignore:Paged optimizers")
@pytest.mark.parametrize("name", ["AdamW8bit", "PagedAdamW8bit", "PagedAdamW", "PagedAdEMAMix8bit"])
def test_optimizer_continues_exactly_in_buffers_of_its_own(bnb, name):
    def start():
        model = create("double")
        return prepared(model, optimizer=getattr(bnb.optim, name)(model[1].parameters()))

    def step(tracked):
        tracked.modules["model"](INPUT).square().sum().backward()
        tracked.optimizers()["optimizer"].step()
        tracked.optimizers()["optimizer"].zero_grad()

    sender, receiver = start(), start()
    optimizer = receiver.optimizers()["optimizer"]
    buffers = []
    for _ in range(2):
        step(sender)
        send(sender, receiver)
        buffers.append(optimizer.state[receiver.modules["model"][1].weight]["state1"])
        step(sender)
        step(receiver)
        assert digest(receiver) == digest(sender)
    # bitsandbytes never frees the unified memory of a paged buffer.
    assert buffers[0] is buffers[1]


def test_probe_rejects_a_layer_without_the_known_flag():
    model = create("nf4")
    del model[0].support_avx512bf16_for_cpu
    with pytest.raises(UsageError, match="this version of bitsandbytes"):
        prepared(model)
