"""Attacks and inspects the snapshots of a job."""

from __future__ import annotations

import os
from pathlib import Path

from reknit._utils import msgpack_codec
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.manifest import INDEX_NUMBER
from reknit.config.hosts import join
from reknit.network.links.listener import Identity, connect
from reknit.network.links.peer_connection import Refused
from reknit.security.key_file import key_path, read_key
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.protocol import DATA_OFFSET


def refuses_request_without_tls(
    home: Path, job: str, address: tuple[str, int], *, sender: str, receiver: str
) -> bool:
    """Request snapshots from a node of a secured job, with the job's secret but without TLS."""
    key = read_key(str(key_path(home / "secure")))
    identity = Identity(job, sender, key.for_job(key.secret, job))
    try:
        connect(identity, receiver, join(*address), protocol.PURPOSE).close()
    except Refused:
        return True
    return False


def damage_snapshots(pid: int, steps: set[int]) -> None:
    """Flip a byte in those of a rank's own snapshot files that have the given steps."""
    links = [
        link
        for link in Path(f"/proc/{pid}/fd").iterdir()
        if "reknit-snapshot" in str(link.readlink())
    ]
    files = {link.stat().st_ino: link for link in links}
    damaged = set()
    for link in files.values():
        with link.open("r+b") as file:
            if (part := protocol.read_header(file.fileno())) is not None and part.step in steps:
                os.pwrite(
                    file.fileno(),
                    bytes([os.pread(file.fileno(), 1, DATA_OFFSET + 1000)[0] ^ 1]),
                    DATA_OFFSET + 1000,
                )
                damaged.add(part.step)
    assert damaged == steps


def saved_uptime(directory: Path, job: str) -> float:
    """Return the seconds without a failure that the latest checkpoint passes on."""
    latest = max(list_manifests(directory, job), key=lambda item: item.manifest.step)
    (index,) = (stored for stored in latest.manifest.files if stored.number == INDEX_NUMBER)
    return msgpack_codec.decode((latest.path / index.file).read_bytes(), list[Part])[0].uptime
