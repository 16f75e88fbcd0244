"""Checks that ring workers share ``output_dir``, which loading the best model requires."""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import asdict

from reknit.worker.integrations.transformers.output_location import (
    OutputLocation,
    describe_unshared,
    is_unshared,
)
from reknit.worker.process.script_misuse import warn_once
from reknit.worker.trainer.driver import Decisions
from reknit.worker.trainer.trainer_ring import TrainerRing

_PREFIX = ".reknit-shared-"
_VISIBILITY_TIMEOUT = 5.0  # A network file system may show a new file late.
_POLL_INTERVAL = 0.1


class SharedDirectory:
    """Lets all workers look for a file of the main process, whenever the members have changed.

    The file exists only for a moment, because many scripts refuse to start in a directory that is
    not empty, and a replacement may start at any time.
    """

    def __init__(self, trainer: Any, ring: TrainerRing, decisions: Decisions) -> None:
        self._args = trainer.args
        self._ring = ring
        self._decisions = decisions
        self._checked_generation: int | None = None

    def check(self) -> None:
        """Warn, or refuse this worker, unless it shares the directory. All call this each step."""
        ring = self._ring
        generation = ring.loop.step_generation
        if ring.context.max_nodes == 1 or generation == self._checked_generation:
            return
        self._checked_generation = generation
        self._warn_if_unshared()
        if self._args.load_best_model_at_end:
            self._refuse_if_unshared()

    def _warn_if_unshared(self) -> None:
        context = self._ring.context

        def locate() -> dict[str, Any]:
            return asdict(OutputLocation.of(self._args.output_dir, context.node))

        if fields := self._decisions.follow_main("location", locate):
            main = OutputLocation(**fields)
            if is_unshared(main, context):
                warn_once("output_dir", describe_unshared(main))

    def _refuse_if_unshared(self) -> None:
        ring = self._ring
        directory = Path(self._args.output_dir).absolute()

        def write() -> dict[str, Any]:
            name = _PREFIX + secrets.token_hex(8)
            try:
                directory.mkdir(parents=True, exist_ok=True)
                (directory / name).touch()
            except OSError:  # The Trainer's next save reports a lasting problem.
                return {}
            return {"name": name, "node": ring.context.node}

        written = self._decisions.follow_main("directory", write)
        is_remote = written and written["node"] != ring.context.node
        if is_remote and not _appears(directory / written["name"]):
            ring.loop.refuse(
                f"{directory} on {ring.context.node} is not the output_dir of the main process on "
                f"{written['node']}, so load_best_model_at_end could not find the best model "
                "after a change of the main process",
                hint="put output_dir on storage that all nodes share, or turn off "
                "load_best_model_at_end",
            )
        self._decisions.follow_main("directory", dict)  # All workers have now looked.
        if ring.is_main_process:
            with suppress(OSError):
                for path in directory.glob(f"{_PREFIX}*"):  # A predecessor may have left one.
                    path.unlink(missing_ok=True)


def _appears(path: Path) -> bool:
    deadline = time.monotonic() + _VISIBILITY_TIMEOUT
    while time.monotonic() < deadline:
        with suppress(OSError):
            # NFS may cache a listing, and also a failed lookup, but renews them independently.
            if path.exists() or path in path.parent.iterdir():
                return True
        time.sleep(_POLL_INTERVAL)
    return False
