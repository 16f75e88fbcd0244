"""`reknit doctor`: check that this machine can run a job."""

from __future__ import annotations

import dataclasses

from reknit._utils import output
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.launcher.doctor import check_machine


@app.command()
@command_handler
def doctor(*, as_json: options.JsonFlag = False) -> int:
    """Check that this machine can run a job.

    Each check reports ok, warn or fail, with a suggested fix. Exits with code 1 if a check fails.
    """
    findings = check_machine(options.settings)
    if as_json:
        output.document([dataclasses.asdict(finding) for finding in findings])
    else:
        output.table(
            ("state", "check", "result", "suggestion"),
            [(f.state, f.what, f.found, f.todo) for f in findings],
        )
    return 1 if any(f.state == "fail" for f in findings) else 0
