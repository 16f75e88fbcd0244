"""Protects a Trainer's files while a resumed script repeats its setup.

That setup may empty ``output_dir``, although the training still needs its best model, or although
the resume will be refused.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

_PATTERN = "checkpoint-*"
# A link does not protect a file from being overwritten, as a setup may do with a configuration.
_MAX_COPIED_BYTES = 1 << 20


class KeptOutput:
    """Hard links to the files of ``output_dir``, in a hidden directory next to it.

    All processes of a lineage, which ``first_run`` identifies, use the same directory.
    """

    def __init__(self, output_dir: str | Path, first_run: str) -> None:
        self._output = output = Path(output_dir).resolve()
        self._kept = output.parent / f".{output.name}-{first_run}"

    def keep(self) -> str:
        """Create the links, and return a warning if that fails.

        Earlier links remain, because a setup may already be running.
        """
        # No setup deletes the working directory, which may have any number of other files.
        if not self._output.is_dir() or Path.cwd().is_relative_to(self._output):
            return ""
        is_first = not self._kept.exists()
        try:
            _copy_tree(self._output, self._kept)
        except OSError as error:
            if is_first:
                self.discard()
                return f"failed to protect the files in {self._output}: {error}"
        return ""

    def replace_missing(self) -> None:
        """Put the missing files back if the setup has deleted all checkpoints."""
        checkpoints = list(self._kept.glob(_PATTERN))
        if any((self._output / checkpoint.name).exists() for checkpoint in checkpoints):
            return
        with suppress(FileNotFoundError):  # Another process has finished the same work.
            _copy_tree(self._kept, self._output, overwrite=False)

    def restore(self) -> None:
        """Call `replace_missing`, and remove the links."""
        self.replace_missing()
        self.discard()

    def undo(self) -> None:
        """Put back every file that is still kept, because no step has followed the setup."""
        if self._kept.is_dir():
            _copy_tree(self._kept, self._output)
            self.discard()

    def discard(self) -> None:
        """Remove the links."""
        shutil.rmtree(self._kept, ignore_errors=True)


def _copy_tree(source: Path, target: Path, *, overwrite: bool = True) -> None:
    def skipped(directory: str, names: list[str]) -> list[str]:
        paths = (target / Path(directory).relative_to(source) / name for name in names)
        return [one.name for one in paths if one.is_symlink() or (one.is_file() and not overwrite)]

    shutil.copytree(
        source, target, symlinks=True, ignore=skipped, copy_function=_link, dirs_exist_ok=True
    )


def _link(source: str, target: str) -> None:
    new, file = Path(f"{target}.{os.getpid()}"), Path(source)
    if file.is_file() and file.stat().st_size <= _MAX_COPIED_BYTES:
        shutil.copy2(source, new)
    else:
        new.hardlink_to(source)
    new.replace(target)
    new.unlink(missing_ok=True)  # A rename keeps both names if they refer to the same file.
