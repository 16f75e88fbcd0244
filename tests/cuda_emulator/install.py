"""Builds the CUDA emulator into the environment of this interpreter, which must have a CUDA 13
build of torch.

Only changed sources are compiled. Files are replaced atomically, so running processes are not
affected.
"""

import argparse
import contextlib
import hashlib
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
SITE = Path(sysconfig.get_path("purelib"))
PACKAGE = SITE / "cuda_emulator"
TORCH_LIBRARIES = SITE / "torch/lib"
INCLUDES = [SITE / package / "include" for package in ("nvidia/cu13", "nvidia/nccl", "torch")]
FLAGS = [
    "-std=c++20",
    "-O1",
    "-fPIC",
    "-fno-strict-aliasing",
    *(f"-I{directory}" for directory in INCLUDES),
]
OLDEST_COMPILER = 12  # Earlier versions lack _Float16.
WORKS_WITHOUT_GPU = {
    "cudaGetErrorName",
    "cudaGetErrorString",
    "ncclGetErrorString",
    "ncclGetVersion",
}


def check_machine() -> None:
    machine = f"{platform.system()} on {platform.machine()}"
    if machine != "Linux on x86_64":
        sys.exit(
            f"The CUDA emulator needs Linux on x86_64, but this is {machine}. With real GPUs, run "
            "make test-gpu."
        )
    requirement = f"The CUDA emulator needs g++ {OLDEST_COMPILER} or later"
    if shutil.which("g++") is None:
        sys.exit(
            f"{requirement}, but g++ is not on the PATH. On Debian and Ubuntu, run apt install g++."
        )
    version = subprocess.check_output(["g++", "-dumpversion"], text=True).strip()
    if int(version.split(".")[0]) < OLDEST_COMPILER:
        sys.exit(f"{requirement}, but found version {version}. Put a newer g++ on the PATH.")


@contextlib.contextmanager
def replacing(target: Path) -> Iterator[Path]:
    draft = target.with_name(f"{target.name}.tmp")
    yield draft
    draft.replace(target)


def write(target: Path, text: str) -> Path:
    with replacing(target) as draft:
        draft.write_text(text)
    return target


def compile_source(source: Path) -> Path:
    """Return an object file, whose name identifies the inputs of the compiler."""
    inputs = [
        file.read_text() for file in (source, SOURCES / "emulator.h", SITE / "torch/version.py")
    ]
    digest = hashlib.sha256(repr([inputs, FLAGS]).encode()).hexdigest()
    target = PACKAGE / f"{source.stem}-{digest[:16]}.o"
    if not target.exists():
        print(f"Compiling {source.name}", flush=True)
        with replacing(target) as draft:
            subprocess.run(["g++", *FLAGS, "-c", source, "-o", draft], check=True)
    return target


def link(name: str, *inputs: Path | str) -> Path:
    with replacing(PACKAGE / name) as draft:
        options = f"-Wl,-soname,{name},-rpath,$ORIGIN,--no-as-needed"
        subprocess.run(["g++", "-shared", "-o", draft, options, *inputs], check=True)
    return PACKAGE / name


def fallback_source() -> str:
    """Return a weak definition, which reports an error, of each CUDA and NCCL function that torch
    imports.
    """
    libraries = [
        TORCH_LIBRARIES / f"lib{name}.so" for name in ("c10_cuda", "torch_cuda", "torch_python")
    ]
    imports = subprocess.check_output(
        ["nm", "--dynamic", "--undefined-only", *libraries], text=True
    )
    names = (
        set(re.findall(r" ((?:cuda[A-Z]|nccl[A-Z]|__cudaLaunch)\w+)", imports)) - WORKS_WITHOUT_GPU
    )
    definitions = [
        f'[[gnu::weak]] int {name}() {{ return emu_missing("{name}"); }}' for name in sorted(names)
    ]
    return "\n".join(['extern "C" {', "int emu_missing(const char*);", *definitions, "}"])


def install() -> None:
    if not all(path.exists() for path in [TORCH_LIBRARIES / "libtorch_cuda.so", *INCLUDES]):
        sys.exit(
            f"{SITE} has no CUDA 13 build of torch. Install {SOURCES / 'requirements.txt'} from "
            "PyPI."
        )
    PACKAGE.mkdir(exist_ok=True)
    sources = [
        SOURCES / "runtime.cpp",
        SOURCES / "nccl.cpp",
        write(PACKAGE / "fallbacks.cpp", fallback_source()),
    ]
    runtime_objects = [compile_source(source) for source in sources]
    kernels = compile_source(SOURCES / "kernels.cpp")
    runtime = link("libcuda.so.1", *runtime_objects)
    link("libnvidia-ml.so.1", runtime)
    link(
        "kernels.so", kernels, runtime, f"-L{TORCH_LIBRARIES}", "-lc10", "-lc10_cuda", "-ltorch_cpu"
    )
    write(PACKAGE / "__init__.py", (SOURCES / "loader.py").read_text())
    write(SITE / "cuda_emulator.pth", "import cuda_emulator\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check", action="store_true", help="only check that this machine can build the emulator"
    )
    arguments = parser.parse_args()
    check_machine()
    if not arguments.check:
        install()
