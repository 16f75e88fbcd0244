"""Membership decisions for restart mode. See docs/design/restart-mode.md."""
