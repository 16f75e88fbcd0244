"""Membership decisions for ring mode. See docs/design/membership.md."""
