"""`reknit dashboard`: print the URL of a job's dashboard."""

from __future__ import annotations

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.launcher.dashboard import open_dashboard


@app.command()
@command_handler
def dashboard(*, job: options.JobFlag = None, nats: options.NatsFlag = None) -> int:
    """Print the URL of a job's dashboard.

    If the run has finished, this command serves the dashboard from the event log until Ctrl-C. On a terminal, the URL
    includes the token that lets the dashboard control the job. In a secured cluster, the token is printed separately.
    """
    return open_dashboard(options.settings(job=job, nats=nats))
