"""The parts of `bench/soak.py`.

`scenario` runs the test. It takes bursts of faults from `schedule`, and applies them to a `cluster`
with `faults`. A cluster consists of `machine` objects, each with a `disk`, and of a `network`,
`brokers` and an `object_store`. `observer` follows the job's progress. `checks`, `reference`,
`resources`, `files` and `leftovers` evaluate the outcome. `unattended` has a variant of the cluster
and of the scenario.
"""
