"""Inspects the script and this machine before a run starts.

Whatever needs torch runs in a subprocess, so that the launcher never initializes CUDA.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import importlib.util
import json
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
import zipfile
from collections.abc import Mapping
from importlib.machinery import PathFinder
from pathlib import Path
from subprocess import DEVNULL, PIPE

import msgspec

from reknit._utils import memfd, output
from reknit._utils.errors import UsageError
from reknit._utils.file_digests import read_small_file, source_digest
from reknit._utils.formatting import exception_line, format_bytes, format_count
from reknit.config.resolve import parse_setting
from reknit.config.settings import Settings
from reknit.config.text_files import read_text

_TRANSPORT_CHECK_TIMEOUT = 60.0
_MAX_WORKERS_PER_CORE = 4  # Tests often oversubscribe a little.
_WORKER_BYTES = 40 * 2**20  # Without a model, and without torch's shared pages.
_COUNT_DEVICES = (
    "import sys; from torch.distributed.run import determine_local_world_size as size; "
    "print(size(sys.argv[1]))"
)
_PROBE_TRANSPORT = "from reknit.worker.ring.transports.group import probe; probe()"


@dataclasses.dataclass(frozen=True)
class Script:
    """The script, module or program that the workers run."""

    path: Path  # Absolute.
    module: str | None  # The name that was given with `-m`.
    args: tuple[str, ...]
    typed: str  # The script as the user typed it, which becomes sys.argv[0].

    @property
    def stem(self) -> str:
        """The short name from which the default job name is derived."""
        return self.module.rpartition(".")[2] if self.module else self.path.stem

    @property
    def target(self) -> str:
        """The module name or absolute path."""
        return self.module or str(self.path)

    @property
    def directory(self) -> Path:
        """The entry that Python puts at the front of `sys.path`."""
        if self.module:
            return Path.cwd()
        return self.path if self.path.is_dir() else self.path.resolve().parent

    def digest(self) -> str:
        """Return a hash of the code as it is now, or an empty string if it cannot be read."""
        source = read_small_file(self.path)
        return "" if source is None else source_digest(source)


def find(script: str, args: tuple[str, ...], *, module: bool, no_python: bool = False) -> Script:
    """Locate the training script and check that it exists and compiles, without running it."""
    if no_python:
        program = shutil.which(script)
        if program is None:
            raise UsageError(
                f"the program {script!r} does not exist or is not executable",
                hint="with --no-python, pass a program on PATH or a path such as ./train.sh",
            )
        return Script(Path(program).absolute(), None, args, script)

    module_name = script if module else None
    if os.environ.get("PYTHON_EXEC"):  # Another interpreter has its own modules and syntax.
        return Script(Path(script).absolute(), module_name, args, script)

    path = _module_file(script) if module else Path(script)
    if not module and not path.exists():
        hint = f"the working directory is {Path.cwd()}"
        if path.suffix != ".py" and path.with_suffix(".py").exists():
            hint = f"did you mean {path.with_suffix('.py')}?"
        elif program := shutil.which(script):
            hint = (
                f"{script!r} is a program on PATH. If it starts its own ranks, run its training "
                "module with -m instead; see docs/how-to/training-tools.md. Otherwise, pass "
                f"{program} if it is a Python script, or add --no-python if it is not"
            )
        raise UsageError(f"the script {script!r} does not exist", hint=hint)

    if path.is_dir():
        if PathFinder.find_spec("__main__", [str(path.absolute())]) is None:
            raise UsageError(
                f"the script {script!r} is a directory without __main__.py",
                hint="pass a Python file, or a module name with -m",
            )
    elif path.is_file() and path.suffix != ".pyc" and not zipfile.is_zipfile(path):
        _check_syntax(script, path)
    return Script(path.absolute(), module_name, args, script)


def _check_syntax(script: str, path: Path) -> None:
    try:
        compile(path.read_bytes(), path, "exec", dont_inherit=True)
    except OSError as error:
        cause = error.strerror or error
        raise UsageError(f"failed to read the script {script!r}: {cause}") from error
    except (SyntaxError, ValueError) as error:
        details = "".join(traceback.format_exception_only(error)).rstrip()
        raise UsageError(f"the script {script!r} does not compile\n{details}") from error


def _module_file(name: str) -> Path:
    """Return the file of a module, without running the ``__init__`` of any package."""
    find_spec = PathFinder.find_spec
    top, *parts = name.split(".")
    spec = None
    if top:
        # The second lookup finds frozen modules and editable installs.
        spec = find_spec(top, [str(Path.cwd()), *sys.path]) or importlib.util.find_spec(top)
    for part in parts:
        if spec is None:
            break
        spec = find_spec(part, list(spec.submodule_search_locations or ()))

    if spec is None:
        raise UsageError(
            f"there is no module {name!r}", hint=f"the working directory is {Path.cwd()}"
        )
    if spec.submodule_search_locations is not None:
        spec = find_spec("__main__", list(spec.submodule_search_locations))
        if spec is None:
            raise UsageError(f"the package {name!r} has no __main__ module, so it cannot be run")
    return Path(spec.origin or name)


class AccelerateConfig(msgspec.Struct, frozen=True):
    """The environment variables and the job size that `accelerate launch` would use."""

    environment: dict[str, str]
    machines: int
    processes_per_machine: int | None


def apply_accelerate_config(settings: Settings) -> Settings:
    """Export the variables of `--accelerate-config`, and apply its number of processes."""
    choice = settings.node.accelerate_config
    if choice == "none" or settings.mode == "ring":
        return settings
    default = default_file(os.environ)
    if not choice:
        if os.access(default, os.R_OK) and importlib.util.find_spec("accelerate"):
            output.note(
                f"ignoring Accelerate's configuration in {default}, as torchrun does; add "
                "--accelerate-config default to use it, or --accelerate-config none to hide this "
                "notice"
            )
        return settings

    path = default if choice == "default" else Path(choice)
    config = _read_accelerate_config(path)
    os.environ.update(config.environment)
    # The job must not be smaller than the user expects.
    if config.machines > 1 and not settings.given("nnodes"):
        raise UsageError(
            f"{path} has num_machines: {config.machines}, but --nnodes is not set",
            hint=f"run the command on each node with --nnodes {config.machines} --rdzv-backend "
            "c10d --rdzv-endpoint HOST:PORT, or add --nnodes 1",
        )
    if settings.given("nproc_per_node"):
        return settings
    if config.processes_per_machine is None:
        raise UsageError(f"{path} does not set num_processes", hint="add --nproc-per-node")
    source = f"file {path}"
    workers = parse_setting("nproc_per_node", config.processes_per_machine, source)
    return settings.with_value("nproc_per_node", workers, source)


def default_file(environment: Mapping[str, str]) -> Path:
    """Return the file that `accelerate config` writes, without the slow import of Accelerate."""
    cache = environment.get("XDG_CACHE_HOME", "~/.cache")
    home = environment.get("HF_HOME", f"{cache}/huggingface")
    # pathlib would raise an error if the user has no home directory.
    return Path(os.path.expanduser(home), "accelerate/default_config.yaml")  # noqa: PTH111


def _read_accelerate_config(path: Path) -> AccelerateConfig:
    hint = "create it with `accelerate config`; each node needs the file"
    text = read_text(path, "Accelerate's configuration", hint)
    # The result has its own file, because libraries print to stdout when they are imported.
    fd = memfd.create("accelerate-config")
    with os.fdopen(fd, "rb") as result, tempfile.TemporaryDirectory() as directory:
        # Accelerate refuses JSON with a byte-order mark, and selects the format by the name.
        copy = Path(directory, path.name)
        copy.write_text(text, encoding="utf-8")
        module = "reknit.worker.integrations.accelerate_config"
        reader = _run_python("-m", module, str(copy), f"/proc/self/fd/{fd}", pass_fds=(fd,))
        if reader.returncode:
            cause = exception_line(reader.stderr.replace(str(copy), str(path)))
            raise UsageError(
                f"failed to read {path} with Accelerate: {cause}",
                hint=f"check that `accelerate launch --config_file {path}` works in this Python "
                "environment",
            )
        return msgspec.json.decode(result.read(), type=AccelerateConfig)


def count_workers(nproc: int | str) -> int:
    """Return the number of workers for a value of `--nproc-per-node`, such as 4 or `gpu`."""
    if isinstance(nproc, int):
        return nproc
    result = _run_python("-c", _COUNT_DEVICES, nproc)
    if result.returncode:
        raise UsageError(
            f"failed to resolve --nproc-per-node {nproc}: {exception_line(result.stderr)}",
            hint="set --nproc-per-node to a number, or to auto, cpu, gpu or xpu",
        )
    return int(result.stdout.split()[-1])


def _run_python(*args: str, pass_fds: tuple[int, ...] = ()) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-P", *args]
    return subprocess.run(
        argv, stdin=DEVNULL, pass_fds=pass_fds, capture_output=True, errors="replace", check=False
    )


async def check_transport(name: str, node: str) -> None:
    """Raise `UsageError` if this node cannot use an all-reduce transport, such as `nccl`."""
    if name != "nccl":
        return
    argv = [sys.executable, "-P", "-c", _PROBE_TRANSPORT]
    probe = await asyncio.create_subprocess_exec(*argv, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL)
    try:
        reply, _ = await asyncio.wait_for(probe.communicate(), _TRANSPORT_CHECK_TIMEOUT)
        if probe.returncode == UsageError.exit_code:
            details = json.loads(reply)
            raise UsageError(
                f"node {node} cannot join the job: {details['error']}", hint=details["hint"]
            )
    except (TimeoutError, ValueError, KeyError):
        pass  # The probe has hung or crashed, so the workers report any problem.
    finally:
        with contextlib.suppress(ProcessLookupError):
            probe.kill()
        await probe.wait()


def oversubscription_warning(workers: int, cores: int, available: int) -> str | None:
    """Return a warning if the node has too few CPU cores or too little memory for its workers.

    `available` is the available memory in bytes, or 0 if the system does not report it.
    """
    needed = workers * _WORKER_BYTES
    lacks_cores = workers > _MAX_WORKERS_PER_CORE * cores
    lacks_memory = 0 < available < needed
    if not (lacks_cores or lacks_memory):
        return None

    warning = (
        f"{workers} workers on {format_count(cores, 'core')} need about {format_bytes(needed)} "
        "of memory without a model"
    )
    if available:
        warning += f", and {format_bytes(available)} is available"
    if lacks_cores:
        warning += "; workers that share cores do not train faster"
    return f"{warning} (--nproc-per-node auto starts one per core)"
