"""Run a real MDS in this process, with simulated chunkservers."""
