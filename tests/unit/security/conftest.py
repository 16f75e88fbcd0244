from support.fixtures.security import broker, keys  # noqa: F401
