"""`transformers.Trainer` in a ring. Users reach it as `reknit.transformers`; nothing else may import it."""
