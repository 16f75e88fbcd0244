"""Which samples a step uses, who computes them, and the proof that each was used once. Pure."""
