"""Public training scripts, copied from clones of their repositories and prepared to run on CPUs.

Both launchers get the same copy. It differs from the original in three ways: lines that require a
GPU are replaced (`ON_CPU`), the data and the model are smaller (`Public.replacements`), and the
first line imports workloads/seeded.py. Data that a script would download is generated.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import torch

LOCAL_SCRIPTS = Path(__file__).resolve().parents[1] / "workloads"
WORDS = "the ring goes on when a worker dies and finishes the step in flight "
ON_CPU = (
    (r"^(\s*)torch\.(cuda\.set_device|accelerator\.set_device_index)\(.*\)$", r"\1pass"),
    (r'backend="nccl"', 'backend="gloo"'),
    (r"\.to\((self\.)?(gpu_id|local_rank)\)", ""),
    (r", device_ids=\[[^]]*\]", ""),
    (r'f"cuda:\{self\.gpu_id\}"', '"cpu"'),
    (r'torch\.device\(f"\{.*?\}"\)', 'torch.device("cpu")'),
    (
        r"print\('using CPU, this will be slow'\)",
        "model = torch.nn.parallel.DistributedDataParallel(model)",
    ),
    (r"^(\s*)if not verify_min_gpu_count\(.*\):$", r"\1if False:"),
)
"""Patterns of code that requires a GPU, and their replacements."""


@dataclass(frozen=True)
class Public:
    """A public script.

    Attributes:
        repository, directory, script: Its location on GitHub. Without a repository, the script is
            in bench/workloads.
        args: Its arguments.
        results: A pattern that matches the losses and metrics that it prints, without timings.
        data: Generates its input files in a directory.
        replacements: Patterns and their replacements in its source.
        env: Additional environment variables.
        needs: The packages that it imports in addition to torch.
    """

    repository: str
    directory: str
    script: str
    args: tuple[str, ...]
    results: str
    data: Callable[[Path], None] = lambda _directory: None
    replacements: tuple[tuple[str, str], ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    needs: tuple[str, ...] = ()


def _text(directory: Path) -> None:
    (directory / "input.txt").write_text(WORDS * 80)


def _pets(directory: Path) -> None:
    from PIL import Image

    (directory / "pets").mkdir()
    pixels = torch.randint(
        256, (360, 64, 64, 3), generator=torch.Generator().manual_seed(0), dtype=torch.uint8
    )
    for number, image in enumerate(pixels.numpy()):
        Image.fromarray(image).save(directory / "pets" / f"kind{number % 5}_{number}.jpg")


def _digits(directory: Path) -> None:
    """Generate random images in the format of Lightning's own MNIST dataset."""
    rng, mnist_dir = torch.Generator().manual_seed(0), directory / "MNIST" / "complete"
    mnist_dir.mkdir(parents=True)
    for name, count in (("training.pt", 60000), ("test.pt", 320)):
        pixels = torch.randint(2, (count, 28, 28), generator=rng, dtype=torch.uint8)
        torch.save((pixels, torch.randint(10, (count,), generator=rng)), mnist_dir / name)


SCRIPTS = {
    "multigpu_torchrun": Public(
        "pytorch/examples",
        "distributed/ddp-tutorial-series",
        "multigpu_torchrun.py",
        ("10", "1"),
        results=r"Epoch \d+ \| Batchsize: \d+ \| Steps: \d+",
    ),
    "minGPT-ddp": Public(
        "pytorch/examples",
        "distributed/minGPT-ddp/mingpt",
        "main.py",
        (
            *(
                "trainer_config.max_epochs=2",
                "trainer_config.batch_size=8",
                "trainer_config.save_every=1",
            ),
            *("trainer_config.data_loader_workers=0", "trainer_config.use_amp=False"),
            *("gpt_config.n_layer=2", "gpt_config.n_head=2", "gpt_config.n_embd=64"),
            *(
                "data_config.path=input.txt",
                "data_config.block_size=32",
                "data_config.truncate=0.2",
            ),
        ),
        results=r"\[RANK\d\] Epoch \d+ \| Iter \d+ \| \w+ Loss [\d.]+",
        data=_text,
        needs=("hydra", "fsspec", "boto3"),
    ),
    "imagenet": Public(
        "pytorch/examples",
        "imagenet",
        "main.py",
        (
            *(
                "--dummy",
                "-a",
                "resnet18",
                "-b",
                "24",
                "-j",
                "0",
                "--seed",
                "1",
                "--epochs",
                "2",
                "-p",
                "100",
            ),
            *("--dist-backend", "gloo", "--dist-url", "env://", "--world-size", "3"),
        ),
        results=r"Loss \S+ \(\S+\)|Acc@1 [\d.]+ Acc@5 [\d.]+",
        replacements=(
            (r"FakeData\(1281167, \(3, 224, 224\), 1000", "FakeData(240, (3, 32, 32), 10"),
            (r"FakeData\(50000, \(3, 224, 224\), 1000", "FakeData(72, (3, 32, 32), 10"),
            # All ranks would write the same files at the same time.
            (r"'(checkpoint|model_best)\.pth\.tar'", r"""f'\1-{os.environ["RANK"]}.pth'"""),
        ),
        needs=("torchvision",),
    ),
    "cv_example": Public(
        "huggingface/accelerate",
        "examples",
        "cv_example.py",
        ("--data_dir", "pets", "--cpu"),
        results=r"epoch \d+: [\d.]+",
        data=_pets,
        replacements=(
            (r'"resnet50d", pretrained=True', '"resnet18", pretrained=False'),
            (r'"batch_size": 64, "image_size": 224', '"batch_size": 16, "image_size": 64'),
        ),
        needs=("accelerate", "timm", "torchvision"),
    ),
    "trainer": Public(
        "",
        "",
        "classify_texts.py",
        ("1",),
        results=r"'train_loss': '?[\d.]+",
        needs=("accelerate", "datasets", "transformers"),
    ),
    "lightning": Public(
        "Lightning-AI/pytorch-lightning",
        "examples/pytorch/basics",
        "backbone_image_classifier.py",
        (
            *(
                "--trainer.max_epochs=1",
                "--trainer.limit_train_batches=100",
                "--trainer.logger=false",
            ),
            *("--trainer.devices=3", "--trainer.strategy=ddp"),
        ),
        results=r"test_loss\W+[\d.]+",
        data=_digits,
        replacements=(
            (r"^DATASETS_PATH = .*", 'DATASETS_PATH = "."'),
            (r", transform=transforms.ToTensor\(\)", ""),
        ),
        env={"PL_USE_MOCKED_MNIST": "1"},
        needs=("jsonargparse", "lightning"),
    ),
}


def source_of(script: Public, clones: Path) -> Path:
    """Return the directory of a script.

    Its repository is cloned unless `clones` already contains it.

    Raises:
        subprocess.SubprocessError: If git fails to clone the repository.
    """
    if not script.repository:
        return LOCAL_SCRIPTS
    into = clones / script.repository.partition("/")[2]
    if not into.exists():
        address = f"https://github.com/{script.repository}"
        subprocess.run(
            ["git", "clone", "-q", "--depth", "1", address, str(into)], check=True, timeout=300
        )
    return into / script.directory


def prepare(script: Public, clones: Path, into: Path) -> None:
    """Copy a script and the files next to it into a directory, and generate its data."""
    for file in source_of(script, clones).iterdir():
        if file.suffix == ".py":
            text = file.read_text()
            for pattern, replacement in (*ON_CPU, *script.replacements):
                text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
            (into / file.name).write_text(
                f"import seeded\n{text}" if file.name == script.script else text
            )
        elif file.is_file():
            shutil.copy(file, into)
    shutil.copy(LOCAL_SCRIPTS / "seeded.py", into)
    script.data(into)
