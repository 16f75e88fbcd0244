"""State transfer to a worker that joins a running ring.

The joining worker (``candidate``) fetches a copy of the state from a member (``state_fetch``, ``state_server``). It
then replays the results of later steps (``result_stream``) until it has caught up.
"""
