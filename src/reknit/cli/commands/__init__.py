"""One module for each command of `reknit`.

Importing a module registers its command with `reknit.cli.app`.
"""
