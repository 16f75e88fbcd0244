"""The membership service, which decides which workers take part in a job.

`decide.py` contains the decision function. It updates the job's state from events
(`event_handlers`) and heartbeats (`observations`), detects failed workers (`failure_detector`), and
publishes the next membership, which `reconfiguration` or `restart_mode` computes. Only `app.py`
performs I/O.
"""
