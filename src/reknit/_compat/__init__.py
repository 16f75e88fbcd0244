"""The private APIs of torch and of the standard library that reknit uses, and their probes."""
