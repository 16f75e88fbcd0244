"""The monitor service, which raises alerts and serves the dashboard and the Prometheus metrics.

Read `decide` first, and then a rule in `rules.failures`. `app` connects the decisions to the I/O.

view        The monitor's state for one job: the model of the job, and what only the monitor needs.
rule        A function that reads a view, and yields a *finding* for each problem that exists now.
hold        The seconds for which a finding must last until its alert is raised.
release     The seconds for which a finding must be absent until its alert is cleared.
variant     One of the alert types that share a name. Only one is active for a subject.
remedy      An action that an alert proposes. The membership service performs it if the job has
            enabled that, and if it is safe.
provider    A backend that starts and stops nodes for the autoscaler, such as Slurm.

Durations are in seconds, and times are on the local monotonic clock unless stated otherwise.
"""
