"""What the user sees if the last alerts of a job cannot be delivered."""

from __future__ import annotations

from harness.sandbox import WITHOUT_TORCH, Sandbox

SCRIPT = """
import os, pathlib, time
home = pathlib.Path(os.environ["REKNIT_HOME"])
while not any("ready" in log.read_text() for log in home.glob("jobs/*/logs/monitor.log")):
    time.sleep(0.05)
raise SystemExit(3)
"""


def test_terminal_names_the_failed_delivery_of_the_last_alert(sandbox: Sandbox) -> None:
    sandbox.script("fail.py", SCRIPT)
    env = sandbox.env | WITHOUT_TORCH | {"REKNIT_ALERT_WEBHOOK": "http://127.0.0.1:1/hunter2"}
    done = sandbox.call("run", "--max-restarts", "0", "fail.py", env=env, code=1)
    assert "failed to send an alert to the webhook" in done.shown
    assert "hunter2" not in done.shown
