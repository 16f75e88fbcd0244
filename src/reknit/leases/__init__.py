"""Leased shards: what is to do, who has what, what is done; folded from the log. Pure."""
