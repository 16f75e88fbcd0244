"""Objects that a script makes or replaces after its first step, on their way to a worker that comes later."""
