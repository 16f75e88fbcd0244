"""Adapters for other training libraries: the ring mode Trainers of transformers and Lightning, and the Horovod API."""
