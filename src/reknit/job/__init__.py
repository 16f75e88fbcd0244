"""Pure views of a job's event log, and the rules that all processes apply to them."""
