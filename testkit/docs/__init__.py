"""Read the commands in the documentation, and run them as they are written."""
