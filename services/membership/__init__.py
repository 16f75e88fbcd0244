"""The membership service, which decides which processes take part in a job, and how a run ends.

Read `decide` first. It is the only module that checks the run's mode, and leaves the next
membership to that mode's package, `restart` or `ring`. Each of them extends `state` and `targets`.
Only `app` and `job_expiry` perform I/O or read a clock.

* A *membership* (`WorldChanged`) lists the processes that train. Its *generation* numbers it.
* An *incarnation* distinguishes the processes that have used one worker ID.
* An *attempt* is one launch of all ranks in restart mode. In ring mode, it is a group of failures
  that counts as one restart. The failed attempts since the last progress are a *series*.
* A node's *target* is the number of workers that its agent should run.
* A *remediation* drains a node, replaces a worker or scales the job, as an alert has proposed.
* The *log state* is derived from the event log, and is equal in all instances of the service. Its
  times are on the broker's clock. The *local observations* of one instance, such as heartbeats,
  use that instance's monotonic clock.
"""
