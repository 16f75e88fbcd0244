"""The checkpoint service, which applies the retention policy and removes the files of interrupted saves."""
