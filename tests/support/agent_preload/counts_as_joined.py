"""Preloaded by the forkserver in tests of the agent, so that their scripts may exit without joining
a ring.
"""

from reknit.worker.process import current_session

current_session.history.has_joined = True
