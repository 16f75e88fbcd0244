"""Integrations with Accelerate's launcher, Horovod, Lightning and transformers."""
