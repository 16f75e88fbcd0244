"""The event loop that runs a control plane service, and the interface of the service's decision function."""
