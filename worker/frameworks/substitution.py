"""Placeholder."""


def install() -> None:
    """Placeholder."""
