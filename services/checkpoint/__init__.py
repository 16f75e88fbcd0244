"""The checkpoint service, which deletes expired checkpoints and the files of interrupted saves."""
