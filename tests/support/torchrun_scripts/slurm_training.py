"""A cheap training whose weights do not depend on its loop, or on whether it has one rank or two.

The arguments are a directory and the loop: `own` (with its own checkpoints), `state`, `ring` or `lightning`.
In that directory, the file `go` starts the training, `hurry` ends the sleep in each step, and `HOST.FAULT` breaks a node.
"""
import datetime, hashlib, itertools, json, os, signal, socket, sys, time
from pathlib import Path
import torch
import torch.distributed as dist

DIRECTORY, LOOP, HOST = Path(sys.argv[1]), sys.argv[2], socket.gethostname()
STEPS, PACE, SHARDS = int(os.environ["STEPS"]), 0.5, 2
RATE = 2**-4  # A product with it is exact, so all loops round alike.
ECC = "CUDA error: uncorrectable ECC error encountered"
BUSY = "CUDA error: CUDA-capable device(s) is/are busy or unavailable"
steps_since_start = itertools.count()


def has(fault):
    return (DIRECTORY / f"{HOST}.{fault}").exists()


def note(kind, value=None):
    with open(DIRECTORY / "notes", "a") as file:
        file.write(json.dumps([kind, time.time(), HOST, int(os.getenv("RANK", 0)), value]) + "\n")


def wait_for_other_jobs():
    note("ready")
    while not (DIRECTORY / "go").exists():
        time.sleep(0.2)


def begin_step():
    if next(steps_since_start) >= 5 and has("ecc"):
        raise RuntimeError(ECC)
    if has("busy"):
        raise RuntimeError(BUSY)
    if has("bug"):
        raise ZeroDivisionError("a bug in the script")
    if has("unkillable"):
        os.statvfs("mounts/unresponsive")
    if not (DIRECTORY / "hurry").exists():
        time.sleep(PACE * (3 if has("slow") else 1))


def end_step(step):
    note("step", step)
    if has("hang") and step >= int((DIRECTORY / f"{HOST}.hang").read_text() or STEPS):
        (DIRECTORY / f"{HOST}.hang").unlink()
        time.sleep(1e6)


def loss(step, shard):
    x = torch.randn(8, 16, generator=torch.Generator().manual_seed(step * SHARDS + shard))
    return (model(x) - x.sin()).square().mean()


def own_checkpoints():
    path, first = DIRECTORY / "checkpoint.pt", 0
    if path.exists():
        weights, first = torch.load(path)
        model.load_state_dict(weights)
    for step in range(first, STEPS):
        yield step
        if (step + 1) % int(os.environ["CHECKPOINT_STEPS"]) == 0 and dist.get_rank() == 0:
            torch.save((model.state_dict(), step + 1), f"{path}.new")
            os.replace(f"{path}.new", path)


def train():
    dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=int(os.environ["COLLECTIVE_TIMEOUT"])))
    wait_for_other_jobs()
    steps = own_checkpoints()
    if LOOP == "state":
        import reknit
        steps = reknit.State(model=model).loop(range(STEPS))
    for step in steps:
        begin_step()
        shards = range(dist.get_rank(), SHARDS, dist.get_world_size())
        gradient = sum(torch.autograd.grad(loss(step, shard), model.weight)[0] for shard in shards)
        dist.all_reduce(gradient)
        model.weight.data -= RATE * gradient / SHARDS
        end_step(step)
    dist.destroy_process_group()


def train_in_ring():
    import reknit
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    wait_for_other_jobs()
    with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
        for step in ring.steps(torch.arange(SHARDS), micro_batch=1, slots=SHARDS, epochs=STEPS):
            begin_step()
            for shard in step:
                step.backward(loss(step.index, int(shard)))
            optimizer.step()
            end_step(step.index)


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            begin_step()
            return loss(*divmod(int(batch), SHARDS))

        def on_train_batch_end(self, outputs, batch, index):
            end_step(index)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), RATE)

    module = Module()
    module.model = model
    data = range(STEPS * SHARDS)
    sampler = torch.utils.data.DistributedSampler(data, SHARDS, int(os.environ["RANK"]), shuffle=False)
    trainer = lightning.Trainer(accelerator="cpu", strategy="ddp", devices=1, num_nodes=SHARDS, max_epochs=1, logger=False,
                                enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False)
    wait_for_other_jobs()
    trainer.fit(module, torch.utils.data.DataLoader(data, sampler=sampler))


if LOOP == "own":  # A forked rank inherits torchrun's handler, which cannot interrupt a collective.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
note("start")
if has("ecc-at-start"):
    raise RuntimeError(ECC)
torch.manual_seed(0)
model = torch.nn.Linear(16, 16, bias=False)
{"ring": train_in_ring, "lightning": train_with_lightning}.get(LOOP, train)()
note("weights", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()[:16])
