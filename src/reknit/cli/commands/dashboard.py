"""`reknit dashboard`: print the URL of a job's dashboard."""

from __future__ import annotations

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.launcher.dashboard import open_dashboard


@app.command()
@command_handler
def dashboard(*, job: options.JobFlag = None, nats: options.NatsFlag = None) -> int:
    """Print the URL of a job's dashboard.

    If the run has finished, this command serves the dashboard from the event log until Ctrl-C. On a
    terminal, the URL includes the access token, which can also control the job. In a pipe or a
    file, it includes a token that only permits viewing, or no token in a secured cluster.
    """
    return open_dashboard(options.resolve_and_export_settings(job=job, nats=nats))
