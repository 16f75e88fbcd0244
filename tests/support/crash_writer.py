"""Kills a checkpoint writer at random times, and verifies the files that remain.

Used by test_crash.

Run it as `python crash_writer.py ROOT ROUNDS SEED`. Each round forks this process, so torch is
imported only once. The program prints one line of JSON on success, and a traceback if an assertion
fails.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


from reknit.checkpoint.lineage import RunSelection
from reknit.checkpoint.manifest import MANIFEST, is_checkpoint_file
from reknit.events import CheckpointFailed
from reknit.services.checkpoint.app import clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog
from support.checkpoints import JOB, RUN, Model, Saver, catalog_after, open_latest

KEEP = 2


def write_forever(root: Path, step: int, pipe: int) -> None:
    """Write and commit checkpoints until killed, acting as two workers and the checkpoint
    service.
    """
    first, second = Saver("a", root), Saver("b", root)
    while True:
        second.save(step, "ab")
        pending = first.reach(first.save(step, "ab"))
        assert pending.is_committed, pending.last_error
        os.write(pipe, step.to_bytes(4, "big"))
        clean_up_checkpoints(
            root, JOB, RUN, keep=KEEP, catalog=catalog_after(pending.checkpoint, step)
        )
        step += 1


def one_round(root: Path, first: int, seconds: float) -> tuple[int, int, list[str]]:
    """Run and kill a writer.

    Return the last committed step, the restorable step and the names of leftover files.
    """
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            write_forever(root, first, writing)
        finally:
            os._exit(1)
    os.close(writing)
    time.sleep(seconds)
    os.kill(pid, signal.SIGKILL)
    _, status = os.waitpid(pid, 0)
    assert os.WIFSIGNALED(status), f"the writer exited before it was killed: {status}"
    reported = b""
    while data := os.read(reading, 4096):
        reported += data
    os.close(reading)
    committed = int.from_bytes(reported[-4:], "big") if reported else first - 1

    restored, skipped = open_latest(root, JOB, RunSelection(RUN))
    assert skipped == (), skipped
    found = 0
    if restored is not None:
        model = Model(-1)
        restored.load_into(model)
        found = model.encoded_step()
        assert found == restored.manifest.step
    assert found >= committed, f"step {committed} was committed, but step {found} was restored"

    leftovers = [
        path.name
        for path in (root / JOB).rglob("*")
        if path.is_file()
        and path.name != MANIFEST
        and (path.suffix == ".tmp" or not (path.parent / MANIFEST).exists())
    ]
    ids = tuple(f"{RUN}-g1n{step}" for step in range(1, found + 1))
    failed = CheckpointFailed(checkpoint=f"{RUN}-g2n1", reason="")
    clean_up_checkpoints(root, JOB, RUN, keep=KEEP, catalog=Catalog(ids, failed=failed))
    for path in (root / JOB).iterdir():
        assert (path / MANIFEST).exists(), f"{path} is left over"
        for file in path.iterdir():
            assert file.name == MANIFEST or is_checkpoint_file(file.name), f"{file} is left over"
    return committed, found, leftovers


def main() -> None:
    root, rounds, seed = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    rng = random.Random(seed)
    (root / JOB).mkdir(parents=True)
    step, in_writing, unannounced = 1, 0, 0
    # Maximum seconds until the kill. It adapts to the time that a checkpoint takes on this machine.
    longest = 0.12
    for _ in range(rounds):
        committed, found, leftovers = one_round(root, step, rng.uniform(0.0, longest))
        longest *= 0.8 if found >= step else 1.25
        in_writing += bool(leftovers)
        unannounced += found > committed
        step = found + 1
    print(
        json.dumps(
            {
                "rounds": rounds,
                "checkpoints": step - 1,
                "hit_files": in_writing,
                "unannounced": unannounced,
            }
        )
    )


main()
