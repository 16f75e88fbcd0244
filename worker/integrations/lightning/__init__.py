"""Lightning's Trainer in a ring. Users reach it as `reknit.lightning`; nothing else may import it."""
