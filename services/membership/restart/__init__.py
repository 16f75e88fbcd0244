"""Membership decisions for restart mode. See docs/design/restart-mode.md.

`decide` shows how an exit becomes a pause, a root cause and the next attempt. It consults
`root_cause` for the rank to blame, `retries` for whether to restart, `bad_nodes` for the nodes to
exclude, `nodes` for those to wait for, and `world_sizes` for those to use. `resizing` and `growth`
decide on planned restarts.
"""
