"""The canonical sum of the gradients, and the protocol between workers and reduction servers.

`block_sum` defines the order of the additions, and `addition` their rounding. `rounds` describes
the work that workers give to a server, and `frame_io` sends it. No module of this package imports
torch.
"""
