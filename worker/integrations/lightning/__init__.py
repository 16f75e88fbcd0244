"""The implementation of `reknit.lightning`, Lightning's Trainer for ring mode. Import it only through that module."""
