"""The micro-batches of a Trainer's own loader, and the replay that finds them again. See `live`."""
