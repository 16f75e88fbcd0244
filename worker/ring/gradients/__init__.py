"""Packs, sums and accumulates a ring worker's gradients for the all-reduce."""
