"""Membership decisions for ring mode. See docs/design/membership.md.

`registration` and `event_handlers` apply the event log. On each tick, `decide` consults
`failure_detector`, `run_outcome` and `order`, and returns the events to publish. `explanations`
words their reasons, and `traces` selects their spans.
"""
