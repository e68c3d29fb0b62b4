"""A seat's part in the agreement: its log on disk, its votes, the gossip, and which blocks it takes as valid."""
