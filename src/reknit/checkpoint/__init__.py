"""What a checkpoint is on disk, which one is the newest, and which may go. Needs no torch."""
