"""The private APIs of torch, of other libraries and of Python that reknit uses.

`torch_internals` and `flight_recorder` wrap those of torch, and `torch_features` probes them in the
installed version. `stdlib_internals` wraps those of Python. Importing these modules does not import
torch, and a function that indexes ``sys.modules`` requires that its caller has imported it.
"""
