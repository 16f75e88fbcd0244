from support.fixtures.worker import one_thread  # noqa: F401
