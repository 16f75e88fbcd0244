"""How a worker that comes gets the run's state and results, and how members give them."""
