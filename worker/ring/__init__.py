"""Everything that only ring mode uses. See docs/architecture.md."""
