"""The private names of torch that the workloads in this directory use."""


def keep_pinned_memory(stager):
    """In torch 2.11, a stager would free its pinned memory after one save, and fail in the next."""
    inner = getattr(stager, "_state_dict_stager", None)
    if not hasattr(inner, "close"):
        raise RuntimeError("torch's DefaultStager has changed, so update keep_pinned_memory()")
    inner.close = lambda: None
