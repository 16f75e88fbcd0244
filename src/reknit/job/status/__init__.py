"""The model of a job, which the console, the commands, the alerts and the dashboard all read.

Start with `model.Status`, which applies events and heartbeats in place, and then read `timeline`.
`reporting` turns the model into the `report.StatusReport` that `reknit status`, the dashboard and
the metrics render. `goodput` turns it into the output of `reknit report`.
Nothing here performs I/O or reads a clock.

* A *member* is a worker that the latest `WorldChanged` event lists. A restarted worker keeps its
  name, and has a higher *incarnation*.
* An *attempt* is one launch of all ranks in restart mode.
* An *incident* is a period without progress, which is divided into *phases*.
* A *record* is a `StepsCommitted` event in ring mode. Records can arrive late, or be lost.

There are three clocks. `now` is the receiver's monotonic time. `wall` is the Unix time at which an
event was published, and is only displayed. Incidents use the Unix time at which the broker `stored`
an event.
"""
