"""The coordinator stores each job's blobs and feed for its parties, and shows a public page. It holds no key."""
