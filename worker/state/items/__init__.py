"""Converts the objects that a script declares in ``reknit.State`` to tensors, and back.

An *item* is either an *object*, such as a module or a generator, whose state can only be loaded
into an existing instance, or a *plain value*, such as a list or a tensor. A *collection* is a list,
tuple or dict that contains objects. Each of its members is an item, named like ``optimizers/0``.
In an *encoded* value, each tensor is replaced by its index in ``Description.tensors``.
An *engine* is a DeepSpeed engine.

* ``items.Items`` holds the items, and ``items.OptimizerSteps`` follows their accumulation.
* ``capture.capture`` serializes them, and ``restore.Restorer`` loads them.
* ``places`` keeps the script's tensors at their addresses during a restore.
* ``random_state`` and ``modules.BucketOrders`` save the state that a script does not declare.
* ``held_modules.HeldModules`` is the item for a Trainer's additional modules.
* ``schedulers.Schedulers`` finds the schedulers, and saves the undeclared ones.
* ``quantized`` handles the layers of bitsandbytes.
"""
