"""The cache behind ``reknit.open``.

It reads a file from the local disk, from another node, or from its origin.
"""
