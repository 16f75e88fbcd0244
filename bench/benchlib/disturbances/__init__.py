"""The parts of `bench/disturbances.py`.

`cases` lists the disturbances, which `faults` implements. `runner` applies each one to a `job` of
each launcher, whose hosts share a `name_server`. `results` has no I/O, and turns the observations
into the verdict and the table.
"""
