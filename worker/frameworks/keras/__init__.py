"""Keras's `model.fit`, on torch, in a ring. Users reach it as `reknit.keras`; nothing else may import it."""
