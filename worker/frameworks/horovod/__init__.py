"""Scripts for `horovod.torch`, unchanged and without Horovod: its calls become those of a script for torchrun."""
