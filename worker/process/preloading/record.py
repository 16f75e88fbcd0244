"""The imports that a worker has recorded, and the rules by which another process may use them.

Two kinds of processes import modules ahead of time, to speed up restarts. A *forkserver* imports
the modules in `SHARED` once for all workers of a node. A *standby* is forked from it, repeats one
worker's remaining imports, and waits to replace that worker. For example::

    import torch  # The forkserver imports it.
    import pandas  # The standby of any rank may import it.

    os.environ["HF_HOME"] = f"/cache/{rank}"
    import transformers  # Only this rank's standby imports it, with HF_HOME set.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Collection, Iterable

import msgspec

from reknit._compat.torch_internals import DYNAMO_MODULE

TORCH: tuple[str, ...] = ("numpy", "torch")
SHARED = (
    *TORCH,
    DYNAMO_MODULE,  # The first optimizer imports this, and it takes about as long as torch itself.
    "reknit",
    "reknit.worker.api",
    "reknit.worker.restart.loops.nested_loops",
)
"""The modules that may be imported before a fork, in that order.

They start no threads and open no device.
"""


class Import(msgspec.Struct, frozen=True, array_like=True):
    """An import of an installed module that was not nested in another such import."""

    module: str
    # The variables that the script had changed before this import. `None` marks a deleted variable.
    environment: dict[bytes, bytes | None] = {}
    # `sys.path` at that time, if the script had changed it.
    path: tuple[bytes, ...] = ()
    # The memory that the import took.
    resident_bytes: int = 0
    # The modules of `SHARED` that it loaded under the unchanged environment.
    shared: tuple[str, ...] = ()

    @property
    def has_custom_settings(self) -> bool:
        """Whether the script had changed the environment or ``sys.path`` before this import."""
        return bool(self.environment or self.path)

    def has_same_settings(self, other: Import) -> bool:
        """Return whether two imports happened under the same environment and ``sys.path``."""
        return self.environment == other.environment and self.path == other.path

    def belongs_to(self, packages: Iterable[str]) -> bool:
        """Return whether the module is one of ``packages``, or a submodule of one."""
        return any(f"{self.module}.".startswith(f"{name}.") for name in packages)


class ImportRecord(msgspec.Struct, frozen=True):
    """What a script has imported, up to the first import that a standby could not repeat."""

    imports: tuple[Import, ...] = ()
    shared: tuple[str, ...] = ()  # The modules of `SHARED` that the process may inherit.


def extend(
    record: ImportRecord, imports: Iterable[Import] = (), shared: Collection[str] = ()
) -> ImportRecord:
    """Return a record with additional imports.

    Old entries are kept, because a restarted worker does not report what its standby had imported.
    If a module is reported again with a different environment or ``sys.path``, its entry is
    replaced, and all later entries are dropped.
    """
    recorded = list(record.imports)
    names = {*record.shared, *shared}
    for entry in imports:
        names.update(entry.shared)
        modules = [old.module for old in recorded]
        if entry.module not in modules:
            recorded.append(entry)
            continue
        index = modules.index(entry.module)
        if not recorded[index].has_same_settings(entry):
            recorded[index:] = [entry]
    return ImportRecord(tuple(recorded), tuple(name for name in SHARED if name in names))


def for_any_rank(record: ImportRecord) -> ImportRecord:
    """Return the part of a record before the first change of the environment or ``sys.path``.

    Such a change may depend on the rank, and may contain a secret.
    """
    imports = itertools.takewhile(lambda entry: not entry.has_custom_settings, record.imports)
    return ImportRecord(tuple(imports), record.shared)


def common(first: ImportRecord, second: ImportRecord) -> ImportRecord:
    """Return what two records that :func:`for_any_rank` has shortened have in common."""
    modules = {entry.module for entry in second.imports}
    imports = tuple(entry for entry in first.imports if entry.module in modules)
    shared = tuple(name for name in first.shared if name in second.shared)
    return ImportRecord(imports, shared)


def shared_modules(record: ImportRecord) -> tuple[str, ...]:
    """Return the modules to import before forking, or none if torch cannot be among them."""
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
        shared: The modules of `SHARED` that the standby inherits from its forkserver.
        packages: The user's list of packages or modules. If it is not empty, it replaces the
            recorded selection.
        failed: The modules whose import has failed in a standby. The result ends before the first
            such module.
    """
    imports = record.imports
    if packages:
        imports = tuple(entry for entry in imports if entry.belongs_to(packages))
        recorded = {entry.module for entry in imports}
        imports += tuple(Import(name) for name in packages if name not in recorded)

    usable = itertools.takewhile(lambda entry: entry.module not in failed, imports)
    imports = tuple(entry for entry in usable if entry.module not in shared)
    if not _third_party_packages(imports):
        return ()
    return imports


def may_read_rank(imports: Iterable[Import]) -> bool:
    """Return whether a package is imported that, unlike torch and NumPy, may read ``RANK``."""
    return not _third_party_packages(imports).issubset(SHARED)


def _third_party_packages(imports: Iterable[Import]) -> set[str]:
    packages = {entry.module.partition(".")[0] for entry in imports}
    return packages - sys.stdlib_module_names
