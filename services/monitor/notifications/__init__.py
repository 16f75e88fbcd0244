"""Notifies people and programs of alerts, through a webhook or a command."""
