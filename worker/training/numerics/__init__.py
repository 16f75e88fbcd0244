"""What changes the bits of a gradient besides data and weights, and whether two machines agree on it."""
