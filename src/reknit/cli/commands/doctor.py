"""`reknit doctor`: check that this machine can run a job."""

from __future__ import annotations

import dataclasses

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.launcher import output
from reknit.launcher.doctor import check_machine


@app.command()
@verb
def doctor(*, as_json: options.JsonFlag = False) -> int:
    """Look at this machine: each thing ok, warn or fail, with what to do; exit code 1 if something fails."""
    findings = check_machine(options.settings)
    if as_json:
        output.document([dataclasses.asdict(finding) for finding in findings])
    else:
        output.table(("state", "what", "found", "to do"), [(f.state, f.what, f.found, f.todo) for f in findings])
    return 1 if any(f.state == "fail" for f in findings) else 0
