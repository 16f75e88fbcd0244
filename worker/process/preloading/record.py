"""The imports that a worker has recorded, and the rules by which another process may use them."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Collection, Iterable

import msgspec

from reknit._compat.torch_internals import DYNAMO_MODULE

SHARED = (
    "numpy",
    "torch",
    DYNAMO_MODULE,  # The first optimizer imports this, and it takes about as long as torch itself.
    "reknit",
    "reknit.worker.state.api",
    "reknit.worker.state.loops.nested_loops",
)
"""The modules that may be imported before a fork, in that order.

They start no threads and open no device.
"""
TORCH = SHARED[:2]


class Import(msgspec.Struct, frozen=True, array_like=True):
    """An import of an installed module that did not happen within the import of another one."""

    module: str
    # The script's changes up to that time. `None` removes a variable.
    environment: dict[bytes, bytes | None] = {}
    path: tuple[bytes, ...] = ()  # `sys.path` at that time, if the script had changed it.
    resident_bytes: int = 0  # The memory that the import took.
    # The modules of `SHARED` that it loaded under the unchanged environment.
    shared: tuple[str, ...] = ()


class ImportRecord(msgspec.Struct, frozen=True):
    """What a script has imported, up to the first import that a standby process could not repeat."""

    imports: tuple[Import, ...] = ()
    shared: tuple[str, ...] = ()  # The modules that the process may inherit from a forkserver.


def extend(
    record: ImportRecord, imports: Iterable[Import] = (), shared: Collection[str] = ()
) -> ImportRecord:
    """Add imports to a record. A later attempt reports only what its standby had not imported.

    If an import now happens under other settings, the rest of the old record is dropped.
    """
    recorded, names = list(record.imports), {*record.shared, *shared}
    for one in imports:
        index = next(
            (index for index, old in enumerate(recorded) if old.module == one.module), len(recorded)
        )
        if index == len(recorded) or (recorded[index].environment, recorded[index].path) != (
            one.environment,
            one.path,
        ):
            recorded[index:] = [one]
        names.update(one.shared)
    return ImportRecord(tuple(recorded), tuple(name for name in SHARED if name in names))


def for_any_rank(record: ImportRecord) -> ImportRecord:
    """Return the part of a record that precedes the script's first change of the environment or of ``sys.path``.

    Such a change may depend on the rank, and may contain a secret.
    """
    imports = itertools.takewhile(lambda one: not one.environment and not one.path, record.imports)
    return ImportRecord(tuple(imports), record.shared)


def common(first: ImportRecord, second: ImportRecord) -> ImportRecord:
    """Return what two records that :func:`for_any_rank` has shortened have in common."""
    modules = {one.module for one in second.imports}
    return ImportRecord(
        tuple(one for one in first.imports if one.module in modules),
        tuple(name for name in first.shared if name in second.shared),
    )


def shared_modules(record: ImportRecord) -> tuple[str, ...]:
    """Return the modules to import before forking. All others depend on torch, so it decides."""
    return record.shared if set(TORCH) <= set(record.shared) else ()


def standby_imports(
    record: ImportRecord,
    *,
    shared: Collection[str],
    packages: Collection[str],
    failed: Collection[str],
) -> tuple[Import, ...]:
    """Return the imports of a standby process, or an empty tuple if it would save no time.

    Args:
        record: The worker's record.
        shared: The modules that the standby inherits.
        packages: The user's list of packages or modules. If it is not empty, it replaces the
            recorded selection.
        failed: The modules whose import has failed in a standby. The list ends before the first of
            them.
    """
    imports = record.imports
    if packages:
        imports = tuple(
            one
            for one in imports
            if any(f"{one.module}.".startswith(f"{name}.") for name in packages)
        )
        imports += tuple(
            Import(name) for name in packages if all(one.module != name for one in imports)
        )
    usable = itertools.takewhile(lambda one: one.module not in failed, imports)
    imports = tuple(one for one in usable if one.module not in shared)
    return (
        imports
        if any(one.module.partition(".")[0] not in sys.stdlib_module_names for one in imports)
        else ()
    )


def may_read_rank(imports: Iterable[Import]) -> bool:
    """Return whether the imports include a package that, unlike torch and NumPy, may read ``RANK``."""
    return not {one.module.partition(".")[0] for one in imports} <= {
        *sys.stdlib_module_names,
        *SHARED,
    }
