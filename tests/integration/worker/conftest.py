from support.fixtures.worker import endpoint, one_thread  # noqa: F401
