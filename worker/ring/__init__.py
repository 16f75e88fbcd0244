"""Ring mode: data-parallel training that continues in place when workers fail, join or leave.

Start with `core`, which runs the protocol of a step, and `agreement`, which makes its decisions.
`script` connects the protocol to a training loop, `replica` has the state, and `job` the events.
docs/design/ring.md has the invariants.

* A *slot* is the index of a micro-batch within its step. Its *owner* computes it.
* A *generation* is a numbered list of *members*, which connect to form a ring.
* The *chain* is the rolling hash of all committed sums, which identifies a run's history.
* A member is *up to date* if its state is known to be that of the run.
* In a *handshake*, the members all-gather their reports, and derive the same repair from them.
* In an *audit*, two workers compute the same slot, to detect silent data corruption.

With gradient accumulation, the script's step consists of several *rounds*. Only `script` knows
that: elsewhere, each round is a step.
"""
