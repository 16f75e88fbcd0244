"""`reknit top`. `screen` has the state and the effect of each key, `drawing` renders it, and `app` does the I/O."""
