"""The canonical sum of the gradients, which workers and reduction servers share, and the protocol between them.

`block_sum` defines the order of the additions, and `addition` their rounding. `rounds` describes
the work that workers give to a server, and `frame_io` sends it. No module of this package imports
torch.
"""
