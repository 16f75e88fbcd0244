"""A Trainer of FRAMEWORK saves every second step, and logs the steps of its checkpoints before each step.

Each start consumes one entry of FAULTS, such as `kill-4`, `stop-7` or `wait-11`.
"""
import hashlib, json, os, signal
from pathlib import Path
import torch

OUT = Path(os.environ["OUT"])
IS_MAIN = os.environ["RANK"] == "0"
FILES = OUT / "files"
OUT.mkdir(exist_ok=True)
torch.manual_seed(0)
data = torch.randn(64, 4)
attempt = len(list(OUT.glob("attempt-*")))
fault = (os.environ.get("FAULTS", "").split()[attempt:] or [""])[0]
seen = {}

def describe(path):
    if ".ckpt" in path.suffixes and path.exists():
        return torch.load(path, weights_only=False)["global_step"]
    return path.suffix == ".safetensors" and hashlib.sha256(path.read_bytes()).hexdigest()

def files():
    return {str(path.relative_to(FILES)): describe(path) for path in FILES.rglob("*")}

def reach(step):
    torch.distributed.barrier()
    if fault == f"stop-{step}":
        trainer.should_stop = True
    if not IS_MAIN:
        return
    seen[step] = files()
    (OUT / f"attempt-{attempt}").write_text(json.dumps(seen))
    # The Trainer of transformers ignores modification times that are less than a second apart.
    for path in FILES.glob("checkpoint-*"):
        os.utime(path, (path.stat().st_mtime - 10,) * 2)
    if fault == f"kill-{step}":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == f"wait-{step}":
        (OUT / "waiting").touch()
        signal.pause()

if os.environ["FRAMEWORK"] == "transformers":
    import transformers
    import reknit.transformers  # reknit

    class Model(torch.nn.Linear):
        def forward(self, x):
            reach(trainer.state.global_step)
            return {"loss": super().forward(x).square().mean()}

    args = transformers.TrainingArguments(
        str(FILES), max_steps=12, use_cpu=True, per_device_train_batch_size=2, save_steps=2, save_total_limit=2, disable_tqdm=True,
    )
    trainer = transformers.Trainer(Model(4, 2), args, train_dataset=[{"x": x} for x in data])
    reknit.transformers.attach(trainer)  # reknit
    trainer.train()
else:
    import lightning.pytorch as pl
    import reknit.lightning  # reknit

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = torch.nn.Linear(4, 2)

        def training_step(self, x):
            reach(self.global_step)
            return self.network(x).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    callbacks = [
        pl.callbacks.ModelCheckpoint(FILES, "best", monitor="step", mode="max", save_top_k=2, every_n_train_steps=2, save_last=True),
        pl.callbacks.ModelCheckpoint(FILES / "linked", every_n_train_steps=2, save_last="link"),
    ]
    trainer = pl.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=12, logger=False, enable_progress_bar=False, callbacks=callbacks)
    reknit.lightning.attach(trainer)  # reknit
    trainer.fit(Module(), torch.utils.data.DataLoader(data, 2))
if IS_MAIN:
    (OUT / "result").write_text(json.dumps(files()))
