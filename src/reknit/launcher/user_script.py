"""Locates the user's script and checks its syntax before any process is started."""

from __future__ import annotations

import dataclasses
import importlib.machinery
import importlib.util
import os
import shutil
import sys
import traceback
import zipfile
from pathlib import Path

from reknit._utils.errors import UsageError


@dataclasses.dataclass(frozen=True, slots=True)
class Script:
    """The script, module or program that the workers run."""

    path: Path  # Absolute path of the file.
    module: str | None  # The module name if it was given with `-m`.
    args: tuple[str, ...]  # The script's arguments, unchanged.
    typed: str  # The script as the user typed it, which becomes sys.argv[0].

    @property
    def name(self) -> str:
        """The module or file name, which is the same on all nodes even if the path is not."""
        return self.module or self.path.name

    @property
    def stem(self) -> str:
        """The script's short name, from which the default job name is derived."""
        if self.module:
            return self.module.rpartition(".")[2]
        return self.path.stem

    @property
    def target(self) -> str:
        """The module name or absolute path, as recorded in the `JobSubmitted` event."""
        return self.module or str(self.path)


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
        elif shutil.which(script):
            hint = (
                f"{script!r} is a program on PATH. If it starts its own ranks, run its training "
                "module with -m instead; see docs/how-to/training-tools.md. To run the program "
                "itself in each rank, add --no-python"
            )
        raise UsageError(f"the script {script!r} does not exist", hint=hint)

    if path.is_dir():
        if importlib.machinery.PathFinder.find_spec("__main__", [str(path.absolute())]) is None:
            raise UsageError(
                f"the script {script!r} is a directory without __main__.py",
                hint="pass a Python file, or a module name with -m",
            )
    elif path.is_file() and path.suffix != ".pyc" and not zipfile.is_zipfile(path):
        _check_syntax(script, path)
    return Script(path.absolute(), module_name, args, script)


def _check_syntax(script: str, path: Path) -> None:
    try:
        source = path.read_bytes()
    except OSError as error:
        raise UsageError(
            f"failed to read the script {script!r}: {error.strerror or error}"
        ) from error
    try:
        compile(source, str(path), "exec", dont_inherit=True)
    except (SyntaxError, ValueError) as error:
        details = "".join(traceback.format_exception_only(error)).rstrip()
        raise UsageError(f"the script {script!r} does not compile\n{details}") from error


def _module_file(name: str) -> Path:
    """Return the file of a module, without running the ``__init__`` of any package."""
    find_spec = importlib.machinery.PathFinder.find_spec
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
