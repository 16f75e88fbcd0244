"""The monitor service, which raises alerts and serves the dashboard and the Prometheus metrics.

`decide.py` is the reducer. It applies events and heartbeats to `state`, evaluates the `rules`, and lets `alerting`
decide which alerts to raise and clear. `notifications` delivers them. `autoscaler` recommends a number of workers, and
`providers` start and stop the nodes for them.
"""
