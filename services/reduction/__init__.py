"""The reduction server, which adds a share of the workers' gradients.

See docs/design/ring.md.
"""
