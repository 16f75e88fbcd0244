"""Saves the plain data that a training changes in the objects around a Trainer.

See "Changed attributes" in docs/design/integrations.md.

* A *root* is an object that an integration names, such as a callback, the dataset or the model.
* An *owner* is a root, an object that a root held when the training began, or the class of either.
* A *place* is an attribute of an owner. An *address* is a place, followed by the keys that lead to
  a value inside it.
* A *description* is the form in which a value is saved or sent. A value without one is *opaque*.
* An *effect* has the description of each address that some code has changed.

``item.ChangedAttributes`` is the interface. It finds the owners with `owners`, notices changes with
`watch`, sets aside those of the process with `classification`, and describes and restores values
with `descriptions`, which uses `functions` and `modules` for those that the training has created.
`variables` notices changes outside the owners, and `opaque` those of iterators and of the objects
of other libraries. Restart mode uses the item through ``moments.ResumedAttributes``.
"""
