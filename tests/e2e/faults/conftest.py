from support.fixtures.hosts import run, stage  # noqa: F401
