"""The canonical sum of the gradients, and the protocol of reduction servers, both without torch."""
