"""A job's status according to its event log, for `reknit status`, the dashboard and the alerts."""
