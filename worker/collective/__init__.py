"""How the flat gradients of a step become one sum: over the ring's links, or from GPU to GPU, with the same bits."""
