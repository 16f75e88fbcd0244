"""The monitor service, which raises alerts and serves the dashboard and the Prometheus metrics.

`decide.py` updates the state of each job from events and heartbeats, and evaluates the alert rules
in `rules`. `alerting` decides which alerts to raise and clear, and `notifications` delivers them.
`autoscaler` recommends a number of workers, and `providers` starts and stops the required nodes.
"""
