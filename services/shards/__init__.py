"""The shards service, which assigns micro-batches and leased work items to workers."""
