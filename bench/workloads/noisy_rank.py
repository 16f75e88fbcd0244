"""A rank that writes 4 kB of random text to stderr and then waits. Usage: noisy_rank.py DIRECTORY.

On SIGALRM, it fails as it would in a collective whose peer has died.
"""

import atexit
import base64
import fcntl
import os
import signal
import sys
import time
from pathlib import Path

DIRECTORY = Path(sys.argv[1])


def noise() -> str:
    return base64.encodebytes(os.urandom(3000)).decode()


def wait_for_other_failures() -> None:
    """Delay the exit, because the agent would stop the ranks that have not failed yet."""
    (DIRECTORY / f"failed-{os.getpid()}").touch()
    with (DIRECTORY / "gate").open() as gate:
        fcntl.flock(gate, fcntl.LOCK_SH)


def fail(*_: object) -> None:
    atexit.register(wait_for_other_failures)
    raise RuntimeError(f"[gloo/transport/tcp/pair.cc:534] Connection closed by peer\n{noise()}")


signal.signal(signal.SIGALRM, fail)
print(noise(), file=sys.stderr, flush=True)
(DIRECTORY / f"started-{os.getpid()}").touch()
time.sleep(9999)
