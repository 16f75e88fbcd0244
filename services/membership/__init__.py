"""The membership service, which decides which workers take part in a job.

`decide.py` contains the decision function. It updates the job's state from events
(`event_handlers`) and heartbeats (`observation_updates`), and leaves the next membership to the
package of the job's mode, `restart` or `ring`. Only `app.py` and `job_expiry.py` perform I/O.
"""
