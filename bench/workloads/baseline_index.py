"""Prints the CPU seconds that rank 0 of version 0.3.0 (on PYTHONPATH) spends on an index.

Standard input has the header and the description of each rank's part. The result is a lower bound
for the whole commit, which also checked every file.
"""

from __future__ import annotations

import importlib
import sys
import time
from types import SimpleNamespace
from typing import Any


def main() -> None:
    old = importlib.import_module("reknit.worker.state.checkpoints.rank_checkpoints")
    layouts = importlib.import_module("reknit.checkpoint.tensor_layout")
    ranks = old.msgpack_codec.decode(sys.stdin.buffer.read(), list[tuple[Any, bytes]])
    parts = [old.msgpack_codec.typed(header, old.Part) for header, _ in ranks]
    gathered = [
        old.msgpack_codec.encode({rank: description}) for rank, (_, description) in enumerate(ranks)
    ]

    def encode_index(snapshot: Any, *_: object) -> None:
        layouts.Index(layout=snapshot.layout, chunk_bytes=old.CHUNK_BYTES).encode()

    checkpoints = SimpleNamespace(
        _writer=SimpleNamespace(write=encode_index), _results=SimpleNamespace(put=sys.exit)
    )
    started = time.process_time()
    plan = old.ChunkPlan(parts, old.CHUNK_BYTES)
    old.Checkpoints._write_index(  # noqa: SLF001
        checkpoints, old.Snapshot(1, 0, 0, None, memoryview(b"")), "c", gathered, plan
    )
    print(time.process_time() - started)


if __name__ == "__main__":
    main()
