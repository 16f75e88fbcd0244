"""From backward into the flat buffer that the ring reduces: gradients, buffers, and steps of several rounds."""
