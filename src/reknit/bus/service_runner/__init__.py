"""The event loop of a control plane service, and the interface of its decision function."""
