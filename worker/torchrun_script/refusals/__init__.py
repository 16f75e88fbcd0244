"""What a script is told when it does what its first step did not show."""
