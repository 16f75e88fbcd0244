"""What the script holds: `reknit.join()`, the `Ring` it gives, and the process around them."""
