"""What a user sees of a script's error in ring mode, on the console and with `reknit logs`."""

from __future__ import annotations

from harness.sandbox import WITHOUT_TORCH, Sandbox


def test_error_in_the_setup_is_shown_once_and_kept_in_the_logs(sandbox: Sandbox) -> None:
    sandbox.env |= WITHOUT_TORCH
    script = sandbox.script("s.py", "print('first')\nraise ValueError('typo')")
    shown = sandbox.call("run", "--job=j", "--node=n", "--ring", str(script), code=1).shown
    assert shown.count("Traceback") == 1, shown
    assert shown.count("ValueError: typo") == 2, shown  # The outcome names it too.
    assert "restart mode" not in shown

    assert "first\nTraceback" in sandbox.call("logs").shown
    last = sandbox.call("logs", "--job=j", "-n", "1", "n-0").shown
    assert last.strip() == "ValueError: typo"
    assert "membership, " in sandbox.call("logs", "../n-0", code=2).shown


def test_script_that_needs_torchrun_gets_the_hint_to_use_restart_mode(sandbox: Sandbox) -> None:
    sandbox.env |= WITHOUT_TORCH
    script = sandbox.script("s.py", "import os\nos.environ['MASTER_ADDR']")
    shown = sandbox.call("run", "--ring", str(script), code=1).shown
    assert "restart mode runs any torchrun script" in shown
