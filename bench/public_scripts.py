"""Training scripts that others have published, made ready to run here: from clones of their repositories.

Nothing in them is changed but where they ask for a GPU (*device lines*), and where they say how large data and model
are and have no argument for it (`sizes`); both are named here, and torchrun gets the same file. Data that they would
download are made up.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import torch

WORDS = "the ring goes on when a worker dies and finishes the step in flight "
ON_CPU = (
    (r"^(\s*)torch\.(cuda\.set_device|accelerator\.set_device_index)\(.*\)$", r"\1pass"),
    (r'backend="nccl"', 'backend="gloo"'),
    (r"\.to\((self\.)?(gpu_id|local_rank)\)", ""),
    (r", device_ids=\[[^]]*\]", ""),
    (r'f"cuda:\{self\.gpu_id\}"', '"cpu"'),
    (r'torch\.device\(f"\{.*?\}"\)', 'torch.device("cpu")'),
    (r"print\('using CPU, this will be slow'\)", "model = torch.nn.parallel.DistributedDataParallel(model)"),
    (r"^(\s*)if not verify_min_gpu_count\(.*\):$", r"\1if False:"),
)
"""What stands for a GPU in them, and what stands there on processors."""


@dataclass(frozen=True)
class Public:
    """One script.

    Attributes:
        repository, folder, script: where it lies on GitHub; no repository: in bench/scripts.
        args: for the script; `{epochs}` is put in.
        epochs: of each run; enough for ten kills.
        result: the file with the weights, as the script itself saves them; empty: all its processes write one file at
            the same time, so that what reknit says of the state is compared.
        data: makes what it reads, in its folder.
        sizes: (pattern, replacement) for less data and a smaller model; `{epochs}` is put in.
        lines: changed for reknit's sake, likewise; each of them counts.
        for_torchrun: further arguments that make it a training of several processes there.
        needs: packages that it imports beside torch.
    """

    repository: str
    folder: str
    script: str
    args: tuple[str, ...]
    epochs: int
    result: str
    data: Callable[[Path], None] = lambda _folder: None
    lines: tuple[tuple[str, str], ...] = ()
    sizes: tuple[tuple[str, str], ...] = ()
    for_torchrun: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    needs: tuple[str, ...] = ()


def _text(folder: Path) -> None:
    (folder / "input.txt").write_text(WORDS * 80)


def _pets(folder: Path) -> None:
    from PIL import Image

    (folder / "pets").mkdir()
    pixels = torch.randint(256, (1800, 64, 64, 3), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    for number, one in enumerate(pixels.numpy()):
        Image.fromarray(one).save(folder / "pets" / f"kind{number % 5}_{number}.jpg")


def _digits(folder: Path) -> None:
    """As Lightning's own copy of MNIST has them."""
    draw, there = torch.Generator().manual_seed(0), folder / "MNIST" / "complete"
    there.mkdir(parents=True)
    for name, count in (("training.pt", 60000), ("test.pt", 320)):
        pixels = torch.randint(2, (count, 28, 28), generator=draw, dtype=torch.uint8)
        torch.save((pixels, torch.randint(10, (count,), generator=draw)), there / name)


SCRIPTS = {
    "multigpu_torchrun": Public(
        "pytorch/examples",
        "distributed/ddp-tutorial-series",
        "multigpu_torchrun.py",
        ("{epochs}", "1"),
        epochs=200,
        result="snapshot.pt",
    ),
    "minGPT-ddp": Public(
        "pytorch/examples",
        "distributed/minGPT-ddp/mingpt",
        "main.py",
        (
            *("trainer_config.max_epochs={epochs}", "trainer_config.batch_size=8", "trainer_config.save_every=1"),
            *("trainer_config.data_loader_workers=0", "trainer_config.use_amp=False"),
            *("gpt_config.n_layer=2", "gpt_config.n_head=2", "gpt_config.n_embd=64"),
            *("data_config.path=input.txt", "data_config.block_size=32", "data_config.truncate=0.2"),
        ),
        epochs=20,
        result="gpt_snapshot.pt",
        data=_text,
        needs=("hydra", "fsspec", "boto3"),
    ),
    "imagenet": Public(
        "pytorch/examples",
        "imagenet",
        "main.py",
        (
            *("--dummy", "-a", "resnet18", "-b", "24", "-j", "0", "--seed", "1", "--epochs", "{epochs}", "-p", "100"),
            *("--dist-backend", "gloo", "--dist-url", "env://", "--world-size", "3"),
        ),
        epochs=4,
        result="",
        sizes=(
            (r"FakeData\(1281167, \(3, 224, 224\), 1000", "FakeData(1440, (3, 32, 32), 10"),
            (r"FakeData\(50000, \(3, 224, 224\), 1000", "FakeData(72, (3, 32, 32), 10"),
        ),
        needs=("torchvision",),
    ),
    "cv_example": Public(
        "huggingface/accelerate",
        "examples",
        "cv_example.py",
        ("--data_dir", "pets", "--cpu"),
        epochs=5,
        result="",
        data=_pets,
        sizes=(
            (r'"resnet50d", pretrained=True', '"resnet18", pretrained=False'),
            (r'"num_epochs": 3', '"num_epochs": {epochs}'),
            (r'"batch_size": 64, "image_size": 224', '"batch_size": 16, "image_size": 64'),
        ),
        needs=("accelerate", "timm", "torchvision"),
    ),
    "trainer": Public(
        "",
        "",
        "classify_texts.py",
        ("{epochs}",),
        epochs=5,
        result="",
        needs=("accelerate", "datasets", "transformers"),
    ),
    "lightning": Public(
        "Lightning-AI/pytorch-lightning",
        "examples/pytorch/basics",
        "backbone_image_classifier.py",
        ("--trainer.max_epochs={epochs}",),
        epochs=3,
        result="",
        data=_digits,
        sizes=((r"^DATASETS_PATH = .*", 'DATASETS_PATH = "."'), (r", transform=transforms.ToTensor\(\)", "")),
        for_torchrun=("--trainer.devices=3", "--trainer.strategy=ddp"),
        env={"PL_USE_MOCKED_MNIST": "1"},
        needs=("jsonargparse", "lightning"),
    ),
}


def source_of(script: Public, clones: Path) -> Path:
    """Return the folder of a script; its repository is cloned unless it lies in `clones`, under its name.

    Raises:
        subprocess.CalledProcessError: git cannot.
    """
    if not script.repository:
        return Path(__file__).resolve().parent / "scripts"
    into = clones / script.repository.partition("/")[2]
    if not into.exists():
        address = f"https://github.com/{script.repository}"
        subprocess.run(["git", "clone", "-q", "--depth", "1", address, str(into)], check=True, timeout=300)
    return into / script.folder


def prepare(script: Public, clones: Path, into: Path, epochs: int) -> int:
    """Copy a script and its modules to a folder, for processors; returns how many lines were changed for reknit."""
    changed = 0
    for file in sorted(source_of(script, clones).iterdir()):
        if file.suffix == ".py":
            text = file.read_text()
            for pattern, there in (*ON_CPU, *script.sizes):
                text = re.sub(pattern, there.replace("{epochs}", str(epochs)), text, flags=re.MULTILINE)
            for pattern, there in script.lines:
                text, count = re.subn(pattern, there, text, flags=re.MULTILINE)
                changed += count
            (into / file.name).write_text(text)
        elif file.is_file():
            (into / file.name).write_bytes(file.read_bytes())
    script.data(into)
    return changed
