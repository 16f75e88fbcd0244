"""The modules and parameters that a Trainer holds outside its model, and the warning for a plain
loop.
"""

from __future__ import annotations

import copy
import enum
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from reknit.worker.state.items.capture import capture, describe_unsaved
from reknit.worker.state.items.held_modules import HeldModules
from reknit.worker.state.items.items import Items


def start(seed: int = 0) -> tuple[SimpleNamespace, HeldModules, list[str]]:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(2, 2))
    teacher = nn.Sequential(nn.Linear(2, 2), model[0])
    trainer = SimpleNamespace(
        model=model, teachers={"large": [len, teacher]}, teacher=teacher, lazy=nn.LazyLinear(1)
    )
    warnings: list[str] = []
    held = HeldModules(
        {"trainer": trainer},
        {"model": model},
        warnings.append,
        lambda text: warnings.append(f"differs: {text}"),
    )
    return trainer, held, warnings


def test_module_under_the_key_of_an_enum_is_found() -> None:
    head = nn.Linear(1, 1)
    trainer = SimpleNamespace(heads={enum.StrEnum("Task", "tagging").tagging: head})
    held = HeldModules({"trainer": trainer}, {}, print, print)
    assert held.modules() == {"trainer.heads.tagging": head}


def test_only_changed_tensors_are_saved_and_survive_two_restarts() -> None:
    trainer, held, _ = start()
    trainer.model[0].weight.data.add_(1)
    assert capture(Items({}), {"held": held}).tensors == []
    trainer.teacher[0].bias.data.add_(1)
    for _ in range(2):
        assert len(capture(Items({}), {"held": held}).tensors) == 1
        saved = held.state_dict()
        restarted, held, warnings = start()
        held.load_state_dict(saved)
        assert torch.equal(restarted.teacher[0].bias, trainer.teacher[0].bias)
        assert warnings == []


def test_other_initial_weights_are_reported() -> None:
    _, held, warnings = start(seed=1)
    held.load_state_dict(start()[1].state_dict())
    [warning] = warnings
    assert warning.startswith("differs: trainer.teachers.large.1 has other initial weights")


def start_with_target(seed: int) -> tuple[nn.Module, nn.Module, HeldModules]:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    target = copy.deepcopy(model).requires_grad_(False)
    target.register_buffer("positions", torch.arange(2).expand(3, 2), persistent=False)
    return (
        model,
        target,
        HeldModules(
            {"trainer": SimpleNamespace(target=target)}, {"model": model}, pytest.fail, pytest.fail
        ),
    )


@pytest.mark.parametrize("seed", [0, 1])
def test_copy_of_the_model_is_restored_when_a_repeated_hook_has_overwritten_it(seed: int) -> None:
    """A hook that updates a target network at the start of each epoch changes nothing in the first
    epoch.
    """
    trained, expected, held = start_with_target(0)
    trained(torch.randn(4, 2))[0].sum().backward()
    torch.optim.SGD(trained.parameters(), 1.0).step()
    _, target, restarted = start_with_target(seed)
    target.load_state_dict(trained.state_dict())
    restarted.load_state_dict(held.state_dict())
    torch.testing.assert_close(target.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_unsaved_weights_that_change_before_the_restore_are_reported() -> None:
    trainer, held, warnings = start()
    trainer.teacher[0].bias.data.add_(1)
    held.load_state_dict(start()[1].state_dict())
    assert len(warnings) == 1


def test_module_that_is_created_during_training_is_reported() -> None:
    trainer, held, warnings = start()
    trainer.average = copy.deepcopy(trainer.model)
    held.state_dict()
    [warning] = warnings
    assert warning.startswith("trainer.average is created during training")


@pytest.mark.parametrize("is_changed", [True, False])
def test_late_module_makes_a_resume_differ_only_if_it_has_changed(is_changed: bool) -> None:
    trainer, held, _ = start()
    trainer.average = copy.deepcopy(trainer.model)
    held.state_dict()
    trainer.average[0].bias.data.add_(int(is_changed))
    _, restarted, warnings = start()
    restarted.load_state_dict(held.state_dict())
    assert [text.startswith("differs: trainer.average") for text in warnings] == [True] * is_changed


@pytest.mark.parametrize("declaration", ["none", "parameter", "object", "copy"])
def test_optimized_parameter_is_named_unless_an_item_saves_it(declaration: str) -> None:
    model = nn.Linear(2, 2)
    scale = nn.Parameter(torch.ones(2))
    frozen = nn.Parameter(torch.ones(3), requires_grad=False)
    further = {
        "none": None,
        "parameter": scale,
        "object": SimpleNamespace(state_dict=scale.detach, load_state_dict=scale.data.copy_),
        "copy": SimpleNamespace(state_dict=scale.data.clone, load_state_dict=scale.data.copy_),
    }
    optimizer = torch.optim.SGD([*model.parameters(), scale, frozen])
    items = Items({"model": model, "optimizer": optimizer, "further": further[declaration]})
    warning = describe_unsaved(items, capture(items, items.values))
    assert (warning is not None) == (declaration == "none")
    assert warning is None or ": optimizer.param_groups[0]['params'][2] of shape [2];" in warning


def test_expanded_buffer_is_restored_only_through_its_base() -> None:
    module = nn.Module()
    base = torch.zeros(2)
    module.register_buffer("expanded", base.expand(3, 2))
    module.register_buffer("row", base)
    held = HeldModules({"trainer": SimpleNamespace(module=module)}, {}, pytest.fail, pytest.fail)
    base.add_(1)
    saved = copy.deepcopy(held.state_dict())
    base.zero_()
    held.load_state_dict(saved)
    assert module.expanded.all()

    module.expanded = torch.zeros(2).expand(3, 2)
    with pytest.raises(ValueError, match=r"trainer\.module\.expanded has changed"):
        held.load_state_dict(saved)


def test_loss_with_non_persistent_buffers_resumes_without_a_warning() -> None:
    def create() -> tuple[Any, HeldModules]:
        loss: Any = nn.ModuleDict({"model": nn.Linear(2, 2)})
        loss.model.register_buffer("positions", torch.arange(2), persistent=False)
        loss.register_buffer("mask", None, persistent=False)
        owners = {"trainer": SimpleNamespace(loss=loss)}
        return loss, HeldModules(owners, {"model": loss.model}, pytest.fail, pytest.fail)

    loss, held = create()
    # Sentence Transformers gives its loss the wrapped model in the first step.
    loss.model = nn.ModuleDict({"module": loss.model})
    loss.mask = torch.ones(3)
    restarted, restarted_held = create()
    restarted_held.load_state_dict(held.state_dict())
    assert torch.equal(restarted.mask, loss.mask)
    assert "mask" not in restarted.state_dict()
