"""All code that calls an accelerator's API. Other packages may only use tensors on a device.

* ``selection`` assigns a device to a process, and ``inventory`` describes the visible ones.
* ``streams`` orders work on a device, and waits for it.
* ``pinning`` page-locks host memory.
* ``copies`` moves the bytes of tensors, and ``checksums`` hashes them.
* ``side_stream`` downloads tensors while the training continues.
* ``uploads`` lets several threads fill tensors from pinned memory.
* ``generators`` seeds, reads and restores the random number generators.

Only ``selection`` can be imported without torch.
"""
