"""Issues credentials for a secured cluster, and defines each role's broker permissions.

The *authority* lives on one machine, and issues a *credentials file* (a `Key`) to each *holder*,
which is a machine or a user. Read `key_file` first, and see docs/design/security.md.
"""
