"""`ring.evaluate`: a dataset measured by all workers together."""
