"""What a secured broker has besides: the authority's files in its store, and its log under another account."""

from __future__ import annotations

import contextlib
from pathlib import Path

from reknit.config.home import write_private
from reknit.runtime.errors import UsageError
from reknit.security.key_file import key_path, read_key

CONFIG = "security.conf"
_FILES = ("authorities.pem", "broker.pem", CONFIG)


def copy_changed(secure: Path, store: Path) -> bool:
    """Bring the store's copies up to date; True if one was not."""
    changed = False
    for name in _FILES:
        try:
            wanted = (secure / "broker" / name).read_bytes()
        except OSError as error:
            hint = "`reknit secure init` writes it again"
            raise UsageError(f"{error.filename} cannot be read: {error.strerror}", hint=hint) from error
        if not (store / name).exists() or (store / name).read_bytes() != wanted:
            write_private(store / name, wanted)
            changed = True
    return changed


def keep_log(secure: Path | None, store: Path, plain_account: str) -> None:
    """The server keeps the log under its account's name, which is another one with each authority: move it there."""
    wanted = store / "jetstream" / (read_key(str(key_path(secure))).account if secure else plain_account)
    with contextlib.suppress(ValueError):  # there is none yet
        (streams,) = store.glob("jetstream/*/streams")
        if not wanted.exists():
            streams.parent.rename(wanted)
