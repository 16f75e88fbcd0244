"""The four control plane services.

Each runs as a separate process and does not import the others.
"""
