"""The membership service, which decides which workers take part in a job.

`decide.py` is the reducer. It applies events with `event_handlers` and heartbeats with `observations`, asks
`failure_detector` which members are dead, and publishes what `reconfiguration` (ring mode) or `restart_mode` proposes.
Only `app.py` performs I/O.
"""
