"""Describes, copies and hashes tensors. No function here runs a collective.

* ``dtensors`` has the geometry of shards, and locates a live tensor's data.
* ``content_digest`` hashes samples of any type.
* ``rounding`` compares results that may differ by rounding.
"""
