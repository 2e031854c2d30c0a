"""Help the examples to start a job, choose devices and report."""
