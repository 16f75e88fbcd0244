"""Finds out whether the result of a Trainer would be only on one node's disk.

Workers compare where their ``output_dir`` is stored. Unlike a test with a file, that leaves the
directory unchanged, and needs no wait for a network file system.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote_to_bytes

import msgspec

from reknit._utils.mounts import mount_of
from reknit.checkpoint.storage import is_address
from reknit.config.child_process_env import RunContext
from reknit.config.sockets import loopback

_LOCAL_FILE_SYSTEMS = frozenset(
    {"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "overlay", "tmpfs", "ramfs"}
)


class OutputLocation(msgspec.Struct, frozen=True, kw_only=True):
    """Where one node stores ``output_dir``."""

    node: str
    path: str  # It may be relative, and is URL-quoted because it may not be valid UTF-8.
    is_on_disk: bool  # False for a file system that may be shared.
    device: str  # Unique among all machines.
    inode: str  # Empty if the directory does not exist. NFS shows the number of its server.

    @classmethod
    def of(cls, output_dir: str, node: str) -> OutputLocation:
        """Inspect a directory on this node."""
        device = inode = ""
        with suppress(OSError):
            status = Path(output_dir).stat()
            inode = str(status.st_ino)
            device = f"{Path('/proc/sys/kernel/random/boot_id').read_text()}{status.st_dev}"
        is_on_disk = _is_on_disk(output_dir)
        return cls(
            node=node,
            path=quote(os.fsencode(output_dir)),
            is_on_disk=is_on_disk,
            device=device,
            inode=inode,
        )

    def differs_from(self, other: OutputLocation) -> bool:
        """Return whether this existing directory is not the one that another node has."""
        if not self.inode or self.node == other.node or not (self.is_on_disk or other.is_on_disk):
            return False
        if self.is_on_disk and other.is_on_disk and self.device != other.device:
            return True
        return self.inode != other.inode

    def is_missing_on(self, node: str) -> bool:
        """Return whether the node of this process has another directory at this path."""
        path = os.fsdecode(unquote_to_bytes(self.path))
        return self.differs_from(OutputLocation.of(path, node))


def needs_copy(main: OutputLocation, context: RunContext) -> bool:
    """Return whether the job's checkpoints may outlive the main process's directory.

    Its node may finish or be lost alone, so it cannot wait for a comparison with another node.
    """
    checkpoints = context.checkpoint_dir
    if is_address(checkpoints):
        return True
    if not (checkpoints and main.is_on_disk):
        return False
    if not _is_on_disk(checkpoints):
        return True
    # This machine may be the file server. The other nodes then mount at least that disk.
    is_one_machine = context.host.startswith("127.") or context.host == loopback()
    has_peers = context.max_nodes > 1 and not is_one_machine
    return has_peers and main.device != OutputLocation.of(checkpoints, main.node).device


def _is_on_disk(directory: str) -> bool:
    return mount_of(Path(directory))[1] in _LOCAL_FILE_SYSTEMS
