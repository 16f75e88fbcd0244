"""How a run ended, why, and what its last lines say of it."""
