from support.fixtures.agent import endpoint, make_agent  # noqa: F401
