"""What a script uses of a ring, and the loop that connects it to the protocol.

`api` and `step` are public. `session` has the connection to the job, and creates the `loop`. The
other modules check, describe or trace what the script does.
"""
