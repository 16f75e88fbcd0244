"""Providers that start and stop nodes for the autoscaler. `provider.py` defines their interface."""
