"""Files of the training data at hand: on this node's disk, else from another node, else from where they are kept."""
