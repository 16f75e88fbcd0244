"""The API of ``horovod.torch``, implemented with ``torch.distributed`` and ``reknit.State``."""
