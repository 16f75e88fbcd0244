"""The workers' side of an all-reduce through reduction servers.

See docs/design/reduction-servers.md.

`pool` keeps a connection to each server. `plan` decides whether to use the servers, and what each
worker sends to them. `exchange` agrees on that plan with the other workers, and `transfer` moves
the chunks. Ring mode uses it through ``ring.collective.server_transport``.
"""
