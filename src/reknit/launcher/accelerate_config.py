"""Implements `--accelerate-config`, which applies a configuration file of `accelerate launch`."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec

from reknit._utils import memfd, output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import exception_line
from reknit.config.settings import Settings

_READER = "reknit.worker.integrations.accelerate_config"


class AccelerateConfig(msgspec.Struct, frozen=True):
    """The environment variables and the job size that `accelerate launch` would use."""

    environment: dict[str, str]
    machines: int
    processes_per_machine: int | None


def apply(settings: Settings) -> Settings:
    """Export the file's variables, and return the settings with its number of processes.

    Without the option, only print a notice if `accelerate launch` would have used its default file.
    """
    choice = settings.node.accelerate_config
    if choice == "none" or settings.mode == "ring":
        return settings

    default = default_file(os.environ)
    if not choice:
        if importlib.util.find_spec("accelerate") is not None and os.access(default, os.R_OK):
            output.note(
                f"ignoring Accelerate's configuration in {default}, as torchrun does; add "
                "--accelerate-config default to use it, or --accelerate-config none to hide this "
                "notice"
            )
        return settings

    path = default if choice == "default" else Path(choice).expanduser()
    config = _read(path)
    os.environ.update(config.environment)
    return with_job_size(settings, config, path)


def default_file(environment: Mapping[str, str]) -> Path:
    """Return the file that `accelerate config` writes.

    Importing Accelerate for this would delay every job.
    """
    cache = environment.get("XDG_CACHE_HOME", "~/.cache")
    home = environment.get("HF_HOME", f"{cache}/huggingface")
    # pathlib would raise an error if the user has no home directory.
    expanded = os.path.expanduser(home)  # noqa: PTH111
    return Path(expanded, "accelerate", "default_config.yaml")


def with_job_size(settings: Settings, config: AccelerateConfig, path: Path) -> Settings:
    """Return the settings with the file's processes per node, unless the user has set that number.

    Raises:
        UsageError: If the job could otherwise be smaller than the user expects.
    """
    if config.machines > 1 and not settings.given("nnodes"):
        raise UsageError(
            f"{path} has num_machines: {config.machines}, but --nnodes is not set",
            hint=(
                f"run the command on each node with --nnodes {config.machines} --rdzv-backend "
                "c10d --rdzv-endpoint HOST:PORT, or add --nnodes 1"
            ),
        )
    if settings.given("nproc_per_node"):
        return settings
    if config.processes_per_machine is None:
        raise UsageError(f"{path} does not set num_processes", hint="add --nproc-per-node")
    return settings.with_value("nproc_per_node", config.processes_per_machine, f"file {path}")


def _read(path: Path) -> AccelerateConfig:
    if not os.access(path, os.R_OK):
        raise UsageError(
            f"Accelerate's configuration file {path} does not exist or is not readable",
            hint="create it with `accelerate config`; each node needs the file",
        )
    # The result has its own file, because libraries print to stdout when they are imported.
    with os.fdopen(memfd.create("accelerate-config"), "rb") as result:
        result_path = f"/proc/self/fd/{result.fileno()}"
        command = [sys.executable, "-P", "-m", _READER, str(path), result_path]
        reader = subprocess.run(
            command, pass_fds=[result.fileno()], capture_output=True, errors="replace", check=False
        )
        if reader.returncode:
            raise UsageError(
                f"failed to read {path} with Accelerate: {exception_line(reader.stderr)}",
                hint=(
                    f"check that `accelerate launch --config_file {path}` works in this Python "
                    "environment"
                ),
            )
        return msgspec.json.decode(result.read(), type=AccelerateConfig)
