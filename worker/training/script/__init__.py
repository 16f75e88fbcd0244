"""What a script itself tells: its source, the variables that it keeps, the errors that it catches."""
