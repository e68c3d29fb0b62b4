"""What a submitter does: describe a job, price it, post it, follow it, collect its result."""
