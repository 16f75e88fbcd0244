"""What rank 0 alone knows and does, for whoever takes its place."""
