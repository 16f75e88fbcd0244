"""What a script changes in a configuration of hydra's (OmegaConf) in mid training: `cfg.loss.weight *= 0.7`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

from reknit.worker.script.value_snapshot import SCALARS
from reknit.worker.torchrun_script.script_state import script_variables


class ConfigChanges:
    """See the module; made in the first round of the loop in `frame`."""

    def __init__(self, frame: FrameType) -> None:
        self._first = {path: _entries(config) for path, config in _configs(frame).items()}

    def export(self, frame: FrameType | None) -> dict[str, dict[str, Any]]:
        """Variable -> dotted key -> value, of what has changed."""
        found = {}
        for path, config in _configs(frame).items():
            first = self._first.get(path, {})
            if changed := {key: one for key, one in _entries(config).items() if repr(first.get(key, ...)) != repr(one)}:
                found[path] = changed
        return found

    def arrive(self, changed: dict[str, dict[str, Any]], frame: FrameType) -> None:
        """Make the changes that another worker has exported."""
        for path, config in _configs(frame).items() if changed else ():
            here = _entries(config)
            for key, value in changed.get(path, {}).items():
                if here.get(key, ...) != value:  # one that is read-only was made anew, here as there
                    with sys.modules["omegaconf"].read_write(config):
                        sys.modules["omegaconf"].OmegaConf.update(config, key, value, force_add=True)


def _configs(frame: FrameType | None) -> dict[str, Any]:
    kind = getattr(sys.modules.get("omegaconf"), "DictConfig", None)
    return {one.path: one.get() for one in script_variables.every(frame) if type(one.get()) is kind} if kind else {}


def _entries(config: Any) -> dict[str, Any]:
    return dict(_leaves(sys.modules["omegaconf"].OmegaConf.to_container(config)))


def _leaves(table: dict[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _leaves(value, f"{prefix}{key}.")
        elif all(type(one) in SCALARS for one in (value if isinstance(value, list) else [value])):
            yield f"{prefix}{key}", value
