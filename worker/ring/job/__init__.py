"""A ring worker as a part of its job: its process, its events, its peers and its ledger."""
