"""Lets a script that uses ``LightningCLI`` restart in the same log directory."""

from __future__ import annotations

import sys
from typing import Any

from reknit.worker.state.group import report

from . import _compat

_FIXED_LOG_DIRECTORY = (
    "if the log directory is the same at every start, a restart before the first completed step "
    "fails, because the configuration file exists; to prevent that, pass "
    'save_config_kwargs={"overwrite": True} to LightningCLI'
)


def allow_existing_config_file(trainer: Any, *, has_saved_state: bool) -> None:
    """Keep ``LightningCLI`` from rejecting the file that an earlier attempt has written."""
    cli = sys.modules.get(f"{_compat.package_of(trainer).__name__}.cli")
    if cli is None:
        return
    for callback in trainer.callbacks:
        if not isinstance(callback, cli.SaveConfigCallback):
            continue
        if callback.overwrite or not callback.save_to_log_dir:
            continue
        if has_saved_state:
            callback.overwrite = True
        elif trainer.is_global_zero and not callback.already_saved:
            # An existing file may protect the results of another run.
            report(_FIXED_LOG_DIRECTORY)
