"""Writes snapshots to storage, and reads them back."""
