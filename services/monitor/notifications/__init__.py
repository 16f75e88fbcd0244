"""Sends alert notifications to a webhook or a command."""
