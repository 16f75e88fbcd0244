"""What all services share: the form of a reducer, and the one loop that runs it."""
