"""State transfer to a worker that joins a running ring.

The joining worker fetches a copy of the state from a member (``state_transfer``). It then replays
the results of later steps (``catch_up_client``, ``catch_up_server``) until it has caught up.
"""
