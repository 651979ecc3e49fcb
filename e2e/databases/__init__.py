"""Install the database charts on the test cluster by their guides, and load them with verifiable commits."""
