"""What `reknit run` displays on a terminal."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import struct
import subprocess
import termios

from harness.sandbox import REKNIT, WITHOUT_TORCH, Sandbox
from harness.waiting import TIMEOUT

ERASE_LINE = "\r\x1b[2K"
RING_SCRIPT = """
import sys, time, torch, reknit, tqdm
for _ in tqdm.trange(20, desc="download", ascii=True):
    time.sleep(0.05)
bar = tqdm.tqdm(desc="own bar", total=40, mininterval=0, leave=False)
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = torch.utils.data.TensorDataset(torch.ones(160, 2))
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for number, step in enumerate(ring.steps(data, micro_batch=2, slots=2, epochs=1, seed=0)):
        for (batch,) in step:
            step.backward(model(batch).pow(2).mean())
        optimizer.step()
        time.sleep(0.05)
        if ring.is_main_process:
            stream = sys.stderr if number % 2 else sys.stdout
            bar.write(f"script line {number}", file=stream)
            bar.update()
bar.close()
"""


def run_on_terminal(sandbox: Sandbox, *args: str) -> str:
    """Run `reknit run` on a pseudo-terminal with 80 columns, and return everything that it
    wrote.
    """
    controller, terminal = os.openpty()
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    env = sandbox.env | {"TERM": "xterm", "NO_COLOR": "1", "PYTHONIOENCODING": "utf-8"}
    process = subprocess.Popen(
        [*REKNIT, "run", *args], env=env, stdin=terminal, stdout=terminal, stderr=terminal
    )
    os.close(terminal)
    written = b""
    try:
        # Reading fails with EIO after the last process has closed the terminal.
        with contextlib.suppress(OSError):
            while chunk := os.read(controller, 65536):
                written += chunk
        assert process.wait(TIMEOUT) == 0, written.decode()
    finally:
        process.kill()
        process.wait()
        os.close(controller)
    return written.decode()


def test_script_output_scrolls_above_one_progress_bar(sandbox: Sandbox) -> None:
    written = run_on_terminal(
        sandbox, "--ring", "--nproc-per-node", "2", str(sandbox.script("train.py", RING_SCRIPT))
    )
    rows = [row.split(ERASE_LINE) for row in written.split("\r\n")]
    erased, visible = [text for row in rows for text in row[:-1]], [row[-1] for row in rows]

    bar = re.compile(r"[█░]{10,} step \d+/40  loss \S+  [\d,]+ samples/s  2 workers  \d:\d\d left")
    assert any(map(bar.fullmatch, erased)), written
    assert max(map(len, erased)) < 80
    assert not [line for line in visible if re.search("[█░]|samples/s", line)], written
    assert any("download" in line for line in erased), written
    assert sum("download" in line for line in visible) == 2, written
    assert not [line for line in visible if re.search(r"own bar|^\[\S+\] *$", line)], written
    script_lines = [line.partition("script line ")[2] for line in visible if "script line" in line]
    assert sorted(map(int, script_lines)) == list(range(40)), written


def test_restart_mode_draws_no_progress_bar(sandbox: Sandbox) -> None:
    script = sandbox.script(
        "own_bar.py", "import time\nprint('own bar 50%', end='\\r', flush=True)\ntime.sleep(1)\n"
    )
    sandbox.env |= WITHOUT_TORCH
    written = run_on_terminal(sandbox, str(script))
    assert "own bar 50%\r" in written
    assert ERASE_LINE not in written
