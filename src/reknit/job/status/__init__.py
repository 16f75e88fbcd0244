"""The status of a job as derived from its event log, for `reknit status`, the dashboard and the alert rules."""
