"""Describes, copies and hashes tensors. No function here runs a collective.

* ``blocks`` has the geometry of shards, and ``dtensors`` locates a live tensor's data.
* ``tensor_bytes`` reads and writes bytes with little device memory.
* ``checksums`` hashes the bytes of tensors, and ``content_digest`` hashes samples of any type.
"""
