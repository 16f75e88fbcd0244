"""Private APIs of Accelerate that reknit uses. Importing this module does not import Accelerate."""

from __future__ import annotations

import os
from typing import Any

from reknit._utils.errors import UsageError

_UNSPECIFIED_PROCESSES = -1  # Accelerate's value if a configuration file omits `num_processes`.


def prepared_loaders(accelerator: Any) -> list[Any]:
    """Return the loaders that an ``Accelerator`` has prepared, in that order."""
    return _prepared(accelerator, "_dataloaders")


def prepared_schedulers(accelerator: Any) -> list[Any]:
    """Return the learning rate schedulers that an ``Accelerator`` has prepared."""
    return _prepared(accelerator, "_schedulers")


def launch_arguments(launch: Any, path: str) -> tuple[Any, Any]:
    """Return the arguments of ``accelerate launch`` for a configuration file, and its contents.

    This repeats the preparation in Accelerate's ``launch_command``, without starting a process.

    Args:
        launch: The module ``accelerate.commands.launch``.
        path: The configuration file.

    Returns:
        The ``argparse.Namespace`` with the file's values applied, and the parsed file.

    Raises:
        UsageError: If this version of Accelerate lacks a required function.
    """
    for name in ("launch_command_parser", "load_config_from_file", "_validate_launch_command"):
        if not hasattr(launch, name):
            raise UsageError(
                f"this version of Accelerate has no {name}; upgrade reknit, or downgrade Accelerate"
            )

    # The parser requires the name of a script, which is never opened.
    args = launch.launch_command_parser().parse_args([f"--config_file={path}", "script"])
    if getattr(launch.load_config_from_file(path), "num_processes", None) == _UNSPECIFIED_PROCESSES:
        # Accelerate requires a number, and divides the CPU threads by it.
        args.num_processes = os.cpu_count()

    args, config, has_mixed_precision = launch._validate_launch_command(args)  # noqa: SLF001
    if args.use_deepspeed:
        # Accelerate uses this list to detect conflicts with a separate DeepSpeed configuration
        # file.
        fields = list(config.deepspeed_config)
        if has_mixed_precision:
            fields.append("mixed_precision")
        args.deepspeed_fields_from_accelerate_config = ",".join(fields)
    return args, config


def _prepared(accelerator: Any, name: str) -> list[Any]:
    objects = getattr(accelerator, name, None)
    if not isinstance(objects, list):
        raise UsageError(
            "State cannot save an Accelerator with this version of Accelerate, because it has no "
            f"list {name}",
            hint="upgrade reknit, or install an earlier version of Accelerate",
        )
    return objects
