"""Addresses as text, what a node says of itself, and the list of the hosts that shall take part."""
