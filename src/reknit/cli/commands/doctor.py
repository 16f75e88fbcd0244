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
    results = check_machine(options.resolve_and_export_settings)
    if as_json:
        output.document([dataclasses.asdict(result) for result in results])
    else:
        rows = [(result.state, result.what, result.found, result.todo) for result in results]
        output.table(("state", "check", "result", "suggestion"), rows)

    has_failed = any(result.state == "fail" for result in results)
    return 1 if has_failed else 0
