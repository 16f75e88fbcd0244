"""One worker of bench/diloco.py: `diloco_systems.py SYSTEM [ARGUMENTS OF examples/diloco.py]`.

All systems use the model, the batches and the learning rates of the example, which the system
`reknit` runs unchanged. Each worker writes the times of its first forward pass and of its last
optimizer step to a file. The other systems read the variables RANK, ADDRESS and ACCUMULATION.
"""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "diloco.py"))


def train_ddp(model: torch.nn.Module, batches: torch.Tensor, rank: int, args: Any) -> None:
    store = f"file://{Path.cwd()}/store"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=args.replicas)
    parallel = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    steps = batches.split(int(os.environ["ACCUMULATION"]))
    for step, micro_batches in enumerate(steps):
        optimizer.param_groups[0]["lr"] = example["learning_rate"](step, len(steps))
        for number, batch in enumerate(micro_batches, 1):
            is_last = number == len(micro_batches)
            with contextlib.nullcontext() if is_last else parallel.no_sync():
                (parallel(batch) / len(micro_batches)).backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()


def train_torchft(model: torch.nn.Module, batches: torch.Tensor, rank: int, args: Any) -> None:
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    inner = torch.optim.AdamW(model.parameters())
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)

    def load(saved: dict[str, Any]) -> None:
        model.load_state_dict(saved["model"])
        inner.load_state_dict(saved["inner"])

    address = os.environ["ADDRESS"]
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},
        min_replica_size=args.replicas,
        use_async_quorum=False,
        init_sync=False,  # All replicas have the same seed.
        rank=0,
        world_size=1,
        replica_id=f"replica{rank}",
        store_addr=address,
        store_port=store.port,
        hostname=address,
    )
    with DiLoCo(manager, [model], inner, outer, args.inner_steps, use_bucketization=True):
        for step, batch in enumerate(batches):
            inner.param_groups[0]["lr"] = example["learning_rate"](step, len(batches))
            inner.zero_grad()
            model(batch).backward()
            inner.step()
    if manager.current_step() != args.rounds:
        sys.exit(f"torchft has committed {manager.current_step()} of {args.rounds} rounds")
    manager.shutdown(wait=False)


def train_without_reknit(system: str) -> None:
    args, rank = example["parse_args"](), int(os.environ["RANK"])
    shape = args.rounds, args.replicas, args.inner_steps, args.batch
    train, held_out = example["load_text"](torch.Size(shape).numel())
    batches = train.view(*shape, -1)[:, rank].flatten(0, 1)
    torch.manual_seed(0)
    model = example["LanguageModel"](args.width)
    (train_torchft if system == "torchft" else train_ddp)(model, batches, rank, args)
    if rank == 0:
        print(json.dumps(example["summarize"](model, held_out)), flush=True)


def main() -> None:
    system = sys.argv.pop(1)
    times = {}

    def on_first_forward(*_: object) -> None:
        times["start"] = time.time()
        hook.remove()

    hook = register_module_forward_pre_hook(on_first_forward)
    register_optimizer_step_post_hook(lambda *_: times.update(end=time.time()))
    if system == "reknit":
        example["main"]()
    else:
        train_without_reknit(system)
    Path(f"times-{os.getpid()}.json").write_text(json.dumps(times))


if __name__ == "__main__":
    main()
