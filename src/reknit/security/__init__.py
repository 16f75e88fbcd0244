"""Issues credentials for a secured cluster and defines each role's broker permissions.

See docs/design/security.md.
"""
