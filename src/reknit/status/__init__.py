"""What goes on in a job, folded from its log: for `reknit status`, the page and the alerts."""
