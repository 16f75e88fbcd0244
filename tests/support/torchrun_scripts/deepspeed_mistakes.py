"""Checks on one rank that State rejects the DeepSpeed objects and configurations that it cannot
save.
"""

import deepspeed
import pytest
import torch
from torch import nn

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.state.items import _compat
from reknit.worker.state.items.frameworks import EngineState


def build(stage, accumulation=1, outputs=4, **zero):
    model = nn.Linear(4, outputs)
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": accumulation,
        "zero_optimization": {
            "stage": stage,
            "reduce_bucket_size": 400,
            "allgather_bucket_size": 400,
            **zero,
        },
    }
    return deepspeed.initialize(
        model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config
    )[0]


def assert_rejected(message, **items):
    with pytest.raises(UsageError, match=message):
        list(reknit.State(**items).loop(range(1)))


deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = (
    False  # This optional extension takes minutes to compile.
)
deepspeed.init_distributed(dist_backend="gloo")
first, third = build(1), build(3)

assert_rejected(
    "cannot save optimizer, because DeepSpeed", model=first.module, optimizer=first.optimizer
)
assert_rejected("cannot save model, because DeepSpeed", model=third.module)
assert_rejected("cannot save models, because DeepSpeed", models=nn.ModuleList([first]))
assert_rejected("ZeRO stage 0", engine=build(0))
assert_rejected("elastic_checkpoint", engine=build(2, elastic_checkpoint=True))
with pytest.raises(UsageError, match="ring mode cannot"):
    reknit.join(reknit.State(engine=first))

saved = EngineState(first).state_dict()
for message, other in {
    "ZeRO stage": third,
    "gradient_accumulation_steps": build(1, 2),
    "partitions": build(1, outputs=8),
}.items():
    with pytest.raises(ValueError, match=message):
        EngineState(other).load_state_dict(saved)

# A script may also accumulate by calling backward() several times, which the engine's counters do
# not show.
for engine in first, build(2), third:
    assert not _compat.probe(engine)
    engine.backward(engine(torch.ones(1, 4)).sum())
    assert EngineState(engine).is_accumulating()
    engine.step()
    assert not EngineState(engine).is_accumulating()

del first.optimizer.micro_step_id
assert_rejected("micro_step_id", engine=first)
torch.distributed.destroy_process_group()
